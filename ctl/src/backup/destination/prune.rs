//! Removes old archives from a destination.

use super::{
    listing::{self, Shelved},
    location::Location,
    retention::Keep,
};
use crate::{file, output::Output};
use konsul_api::epoch::recoveries;
use serde::Serialize;
use std::collections::BTreeMap;

/// The decision about an archive.
#[derive(Debug, Serialize)]
pub(crate) struct Fate {
    pub(crate) kept: bool,
    #[serde(flatten)]
    pub(crate) archive: Shelved,
}

pub(crate) async fn remove(place: &Location, name: &str, output: Output) -> anyhow::Result<()> {
    match place {
        // Another run may have removed the file already.
        Location::Path(dir) => file::remove(&dir.join(name)),
        Location::Bucket(address) => super::bucket::Bucket::open(address, output).await?.remove(name).await,
    }
}

/// Removes log segments that no remaining archive needs, because the cluster's oldest archive contains all of their entries.
async fn thin_out_log(place: &Location, fates: &[Fate], output: Output) -> anyhow::Result<()> {
    for segment in listing::segments(place, output).await? {
        let kept = fates.iter().filter(|fate| fate.kept && fate.archive.cluster_id == segment.cluster_id);
        let is_needed = |fate: &Fate| (segment.epoch, segment.last) > (fate.archive.epoch, fate.archive.index);
        if !kept.clone().any(is_needed) && kept.count() > 0 {
            remove(place, &segment.name, output).await?;
        }
    }
    Ok(())
}

/// Removes the archives that no rule keeps. A dry run only reports them.
pub(crate) async fn thin_out(place: &Location, keep: Keep, dry_run: bool, output: Output) -> anyhow::Result<Vec<Fate>> {
    let mut fates = Vec::new();
    for of_one in histories(listing::archives(place, output).await?) {
        let days: Vec<_> = of_one.iter().map(|archive| archive.day).collect();
        let kept = keep.plan(&days);
        fates.extend(of_one.into_iter().zip(kept).map(|(archive, kept)| Fate { kept, archive }));
    }
    if !dry_run {
        for fate in fates.iter().filter(|fate| !fate.kept) {
            remove(place, &fate.archive.name, output).await?;
        }
        thin_out_log(place, &fates, output).await?;
    }
    Ok(fates)
}

/// Groups sorted archives by cluster. The other side of a split cluster is a separate group, so that neither side removes the archives of the
/// side that an operator may choose.
fn histories(archives: Vec<Shelved>) -> Vec<Vec<Shelved>> {
    let mut newest_epochs = BTreeMap::new();
    let mut groups: BTreeMap<(String, Option<u32>), Vec<Shelved>> = BTreeMap::new();
    for archive in archives {
        let (cluster, epoch) = (archive.cluster_id.clone(), archive.epoch);
        let newest = *newest_epochs.entry((cluster.clone(), recoveries(epoch))).or_insert(epoch);
        groups.entry((cluster, (epoch != newest).then_some(epoch))).or_default().push(archive);
    }
    groups.into_values().collect()
}
