//! Output that several subcommands of `konsulctl snapshot` share.

use crate::{
    backup::{
        archive::consul::VerifiedArchive,
        destination::{
            listing::{StoredArchive, archives},
            location::BackupLocation,
        },
    },
    context::Context,
    exit::Exit,
    output::{self, Cell},
};
use konsul_api::archive::ArchiveInfo;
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

pub(super) async fn list(destination: &BackupLocation, context: &Context) -> anyhow::Result<Exit> {
    let archives = archives(destination, context.output).await?;
    context.output.print_result(&archives, || {
        output::table(&["Created", "Index", "Epoch", "Bytes", "File"], archives.iter().map(archive_row))
    })
}
