//! `konsulctl snapshot verify --newest`: reads the backup destination back, and restores its newest archive and the log as a test.
//!
//! A server that cannot decrypt them saves one more archive instead, which is restored as a test before it is encrypted.

use super::{
    SettingsCheck,
    archive::age::{self, Recipients},
    destination::{listing, location::Location, read_back::Inventory},
    point_in_time::{Moment, Source},
    report,
    save::{self, Save, Saved},
    scheduled_node::{self, Outcome, Rehearsal},
    verify::{self, Verify},
};
use crate::{backup_conf::BackupConf, context::Context};
use anyhow::Context as _;
use konsul_api::archive::{ArchiveInfo, BackupReport, RestorablePeriod, VerifyResponse};
use serde::Serialize;

/// The archive that was restored.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Trial {
    Newest(VerifyResponse),
    /// It has the fields of the other variant, too.
    New {
        #[serde(flatten)]
        saved: Box<Saved>,
        archive: ArchiveInfo,
        took_ms: u64,
    },
}

#[derive(Serialize)]
pub(crate) struct Tested {
    #[serde(flatten)]
    pub(crate) trial: Trial,
    pub(crate) restorable: RestorablePeriod,
}

pub(crate) async fn attempt(
    verify: &Verify,
    place: &Location,
    check_settings: SettingsCheck,
    context: &Context,
) -> anyhow::Result<Outcome<Tested>> {
    let Rehearsal { inventory, expected } =
        match Box::pin(scheduled_node::rehearsal(place, verify.identity.is_given(), context)).await? {
            Outcome::Done(rehearsal) => rehearsal,
            Outcome::Skipped(why) => return Ok(Outcome::Skipped(why)),
        };
    // First, because its errors name the state that can still be restored.
    let newest = Box::pin(restore_newest(verify, place, &inventory, context)).await?;
    let restorable = Box::pin(inventory.read_back(expected, context)).await?;
    let is_encrypted = newest.is_none() || inventory.newest.name.ends_with(age::SUFFIX);
    let trial = match newest {
        Some(verified) => Trial::Newest(verified),
        None => {
            let mut save = Save::to_shelf(place.clone(), Recipients::default(), false, verify.konsuld.clone());
            save.scratch.clone_from(&verify.scratch);
            let saved = Box::new(Box::pin(save::archive(&save, check_settings, context)).await?.done()?);
            Trial::New { archive: saved.archive.clone(), took_ms: saved.test_ms, saved }
        }
    };
    if verify.report {
        let (Trial::Newest(VerifyResponse { archive, took_ms, .. }) | Trial::New { archive, took_ms, .. }) = &trial;
        let done = BackupReport {
            on_shelf: !place.is_extra(),
            restorable: Some(restorable.clone()),
            ..verify::report_of(archive, *took_ms, place, is_encrypted)
        };
        report::tell(&done, context).await?;
    }
    Ok(Outcome::Done(Tested { trial, restorable }))
}

/// Restores the newest archive, and the log after it. Returns `None` if this host encrypts them for a key that it does not have.
async fn restore_newest(
    verify: &Verify,
    place: &Location,
    inventory: &Inventory,
    context: &Context,
) -> anyhow::Result<Option<VerifyResponse>> {
    let is_keyless = !verify.identity.is_given() && !Recipients::configured(&BackupConf::read()).is_nobody();
    if is_keyless && !place.is_extra() {
        return Ok(None);
    }
    let archive = match inventory.newest.place()?.fetch(context).await?.decrypted(&verify.identity) {
        Err(_) if is_keyless => return Ok(None),
        archive => archive?,
    };
    let verified = verify::on_trial(&archive, verify.scratch.as_deref(), &verify.konsuld);
    let verified = verified.with_context(|| format!("test {}", inventory.newest.file))?;
    let ArchiveInfo { cluster_id, epoch, .. } = &verified.archive;
    if listing::segments(place, context.output).await?.iter().any(|segment| segment.cluster_id == *cluster_id) {
        let newest = Moment { of_cluster: Some(cluster_id.clone()), of_epoch: Some(*epoch), ..Moment::default() };
        let source = Source { has_node: false, ..Source::of(place, &verify.identity, &verify.konsuld) };
        let then = newest.make(source, context).await.context("the log beside the archive cannot be used")?;
        context.output.note(&then.in_words());
    }
    Ok(Some(verified))
}
