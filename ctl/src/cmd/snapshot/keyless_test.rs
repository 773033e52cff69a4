//! The weekly test on servers that encrypt their backups and have no identity to decrypt them.
//!
//! It saves one more archive, which is restored as a test before it is encrypted.

use super::{
    Location, Recipients, Save, report, save,
    scheduled_node::{self, Outcome},
    verify::Verify,
};
use crate::{backup_conf::BackupConf, context::Context, exit::Exit};
use konsul_api::archive::{BackupKind, BackupReport};

/// Returns the backup destination if `snapshot verify` cannot read the archives that this host writes there.
pub(super) fn destination(verify: &Verify) -> Option<&Location> {
    let is_keyless = !verify.identity.is_given() && !Recipients::configured(&BackupConf::read()).is_nobody();
    verify.newest.as_ref().filter(|_| is_keyless)
}

pub(super) async fn run(verify: &Verify, place: &Location, context: &Context) -> anyhow::Result<Exit> {
    match attempt(verify, place, context).await {
        Ok(Outcome::Skipped(why)) => scheduled_node::skipped(&why, context),
        Ok(Outcome::Done(saved)) => context.output.result(&saved, || saved.in_words()),
        Err(error) => {
            if verify.report {
                report::tell_failure(BackupKind::Verified, Some(&error), context).await;
            }
            Err(error)
        }
    }
}

async fn attempt(verify: &Verify, place: &Location, context: &Context) -> anyhow::Result<Outcome<save::Saved>> {
    if let Err(why) = scheduled_node::rehearsal(place, context).await? {
        return Ok(Outcome::Skipped(why));
    }
    let mut save = Save::to_shelf(place.clone(), Recipients::default(), false, verify.konsuld.clone());
    save.scratch.clone_from(&verify.scratch);
    let saved = save::archive(&save, context).await?.done()?;
    if verify.report {
        let done = BackupReport {
            kind: BackupKind::Verified,
            index: saved.archive.index,
            bytes: saved.archive.bytes,
            took_ms: saved.test_ms,
            on_shelf: true,
            ..BackupReport::default()
        };
        report::tell(&done, context).await?;
    }
    Ok(Outcome::Done(saved))
}
