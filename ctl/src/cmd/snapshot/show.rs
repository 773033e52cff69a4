//! Output that several subcommands of `konsulctl snapshot` share.

use crate::{
    backup::{
        archive::consul::VerifiedArchive,
        destination::{
            cluster_backups::cluster_ids,
            listing::{self, StoredArchive, StoredSegment},
            location::BackupLocation,
        },
    },
    context::Context,
    exit::Exit,
    format::shell,
    output::{self, Cell},
};
use indicatif::HumanBytes;
use konsul_api::{archive::ArchiveInfo, time::rfc3339};
use serde_json::json;

/// Formats the properties of an archive for users.
pub(super) fn describe_archive(facts: &ArchiveInfo) -> String {
    let members = facts
        .members
        .iter()
        .map(|member| if member.voter { member.name.clone() } else { format!("{} (learner)", member.name) });
    output::format_fields(&[
        ("Archive", facts.id.clone()),
        ("Cluster", format!("{}, epoch {}", facts.cluster_id, facts.epoch)),
        ("Datacenter", facts.maker.datacenter.clone().unwrap_or_else(|| "not recorded".to_owned())),
        ("Index", format!("{}, term {}", facts.index, facts.term)),
        ("Created", format!("{} by {} ({})", facts.created, facts.maker.made_by, facts.maker.version)),
        ("Last write", if facts.until.is_empty() { "of an unknown time".to_owned() } else { facts.until.clone() }),
        ("Members", members.collect::<Vec<_>>().join(", ")),
        ("Keys", facts.keys.to_string()),
        ("Digest", facts.digest.clone()),
        ("File", format!("{} bytes, {} unpacked", facts.bytes, facts.plain_bytes)),
    ])
}

pub(crate) fn print_consul_archive(archive: &VerifiedArchive, context: &Context) -> anyhow::Result<Exit> {
    context.output.print_result(archive, || {
        output::format_fields(&[
            ("Id", archive.id.clone()),
            ("Index", archive.index.to_string()),
            ("Term", archive.term.to_string()),
            ("Version", archive.version.to_string()),
            ("State", format!("{} bytes, SHA-256 {}", archive.state_bytes, archive.state_sha256)),
            ("File", format!("{} bytes, sums verified", archive.file_bytes)),
        ])
    })
}

/// Reports that another node does the work, which is not an error.
pub(crate) fn print_skip_reason(why: &str, context: &Context) -> anyhow::Result<Exit> {
    context.output.print_result(&json!({ "skipped": why }), || format!("Nothing to do: {why}"))
}

pub(crate) fn archive_row(archive: &StoredArchive) -> Vec<Cell> {
    output::row(&[&archive.created, &archive.index, &archive.epoch, &archive.bytes, &archive.file])
}

/// Lists the space that each cluster takes, and the time of its newest file.
pub(super) fn cluster_table(archives: &[StoredArchive], segments: &[StoredSegment]) -> String {
    let row = |id: &&str| {
        let of_archives = archives.iter().filter(|it| it.cluster_id == *id).map(|it| (it.bytes, it.created_ms()));
        let of_segments = segments.iter().filter(|it| it.cluster_id == *id).map(|it| (it.bytes, it.until_ms));
        let files = of_archives.chain(of_segments);
        let size = HumanBytes(files.clone().map(|(bytes, _)| bytes).sum()).to_string();
        output::row(&[id, &size, &rfc3339(files.map(|(_, time_ms)| time_ms).max().unwrap_or(0))])
    };
    output::table(&["Cluster", "Size", "Newest file"], cluster_ids(archives).iter().map(row))
}

pub(super) async fn list(destination: &BackupLocation, context: &Context) -> anyhow::Result<Exit> {
    let (archives, segments) = listing::archives_and_segments(destination, context.output).await?;
    let exit = context.output.print_result(&archives, || {
        output::table(&["Created", "Index", "Epoch", "Bytes", "File"], archives.iter().map(archive_row))
    })?;
    // On standard error, because scripts read the table above.
    if cluster_ids(&archives).len() > 1 {
        context.output.note(&format!(
            "\n{}\nEach cluster removes only its own files. For one that no longer exists: konsulctl snapshot prune {} \
             --of-cluster ID --remove-all",
            cluster_table(&archives, &segments),
            shell::quoted(&destination.to_string())
        ));
    }
    Ok(exit)
}
