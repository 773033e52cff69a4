//! Output that several subcommands of `konsulctl snapshot` share.

use crate::{
    backup::{
        archive::consul::VerifiedArchive,
        destination::{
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
use konsul_api::{archive::ArchiveInfo, text::escape_single_line, time::rfc3339};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// Formats the properties of an archive for users.
pub(super) fn describe_archive(facts: &ArchiveInfo) -> String {
    output::format_fields(&archive_fields(facts))
}

/// Also shows the hashes, which only help to compare archives.
pub(super) fn describe_archive_with_hashes(facts: &ArchiveInfo) -> String {
    let mut fields = vec![("Archive", facts.id.clone())];
    fields.extend(archive_fields(facts));
    fields.push(("Digest", facts.digest.clone()));
    output::format_fields(&fields)
}

fn archive_fields(facts: &ArchiveInfo) -> Vec<(&'static str, String)> {
    let members = facts
        .members
        .iter()
        .map(|member| if member.voter { member.name.clone() } else { format!("{} (learner)", member.name) });
    vec![
        ("Cluster", format!("{}, epoch {}", facts.cluster_id, facts.epoch)),
        ("Datacenter", facts.maker.datacenter.clone().unwrap_or_else(|| "not recorded".to_owned())),
        ("Index", format!("{}, term {}", facts.index, facts.term)),
        ("Created", format!("{} by {} ({})", facts.created, facts.maker.made_by, facts.maker.version)),
        ("Last write", if facts.until.is_empty() { "unknown".to_owned() } else { facts.until.clone() }),
        ("Members", members.collect::<Vec<_>>().join(", ")),
        ("Keys", facts.keys.to_string()),
        ("File", format!("{} bytes, {} unpacked", facts.bytes, facts.plain_bytes)),
    ]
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

/// Returns the cluster and the epoch of each history that has files.
fn histories<'f>(archives: &'f [StoredArchive], segments: &'f [StoredSegment]) -> BTreeSet<(&'f str, u32)> {
    let of_segments = segments.iter().map(|it| (it.cluster_id.as_str(), it.epoch));
    archives.iter().map(|it| (it.cluster_id.as_str(), it.epoch)).chain(of_segments).collect()
}

/// Lists the space that each history takes, and the time of its newest file.
pub(super) fn history_table(archives: &[StoredArchive], segments: &[StoredSegment]) -> String {
    let rows = histories(archives, segments).into_iter().map(|(id, epoch)| history_row(id, epoch, archives, segments));
    output::table(&["Cluster", "Epoch", "Size", "Newest file"], rows)
}

fn history_row(cluster_id: &str, epoch: u32, archives: &[StoredArchive], segments: &[StoredSegment]) -> Vec<Cell> {
    let mut bytes = 0;
    let mut newest_ms = 0;
    for archive in archives.iter().filter(|archive| archive.cluster_id == cluster_id && archive.epoch == epoch) {
        bytes += archive.bytes;
        newest_ms = newest_ms.max(archive.created_ms());
    }
    for segment in segments.iter().filter(|segment| segment.cluster_id == cluster_id && segment.epoch == epoch) {
        bytes += segment.bytes;
        newest_ms = newest_ms.max(segment.until_ms);
    }
    output::row(&[&cluster_id, &epoch, &HumanBytes(bytes), &rfc3339(newest_ms)])
}

/// Lists archives. A whole path is too long for a row on most terminals, so each directory is a heading there.
fn archive_table(archives: &[StoredArchive]) -> String {
    const COLUMNS: [&str; 5] = ["Created", "Index", "Epoch", "Bytes", "File"];
    if archives.is_empty() || !output::is_width_limited() {
        return output::table(&COLUMNS, archives.iter().map(archive_row));
    }
    let mut by_directory: BTreeMap<&str, Vec<Vec<Cell>>> = BTreeMap::new();
    for archive in archives {
        let (directory, name) = archive.file.rsplit_once('/').unwrap_or((".", &archive.file));
        let row = output::row(&[&archive.created, &archive.index, &archive.epoch, &archive.bytes, &name]);
        by_directory.entry(directory).or_default().push(row);
    }
    let mut sections = Vec::new();
    for (directory, rows) in by_directory {
        // The path contains the epoch, the index and the time, too.
        let table = output::table_with_optional_columns(&COLUMNS, &["Epoch", "Index", "Bytes", "Created"], rows);
        sections.push(format!("{}/\n{table}", escape_single_line(directory.as_bytes())));
    }
    sections.join("\n\n")
}

pub(super) async fn list(destination: &BackupLocation, context: &Context) -> anyhow::Result<Exit> {
    let (archives, segments) = listing::archives_and_segments(destination, context.output).await?;
    let exit = context.output.print_result(&archives, || archive_table(&archives))?;
    // On standard error, because scripts read the table above.
    if histories(&archives, &segments).len() > 1 {
        context.output.note(&format!(
            "\n{}\nEach cluster removes only the files of its current epoch. For those that you no longer need: konsulctl \
             snapshot prune {} --of-cluster ID --of-epoch EPOCH --remove-all",
            history_table(&archives, &segments),
            shell::quoted(&destination.to_string())
        ));
    }
    Ok(exit)
}
