//! Describes what a restore does: how old its state is, what it replaces, and what it keeps. The dry run, the prompt and the result of an
//! unprompted restore use the same lines.

use crate::{format::duration::now_ms, output};
use konsul_api::{
    archive::{AclDifference, ArchiveInfo, RestoreResponse},
    text::escape_single_line,
};

/// Maximum number of objects that are named.
const LISTED_ACL_OBJECTS_MAX: usize = 20;

pub(super) fn describe(response: &RestoreResponse) -> String {
    let acl = if response.access_control.is_some() || response.tokens > 0 { "" } else { "policies, roles, tokens, " };
    let mut lines = vec![
        describe_newest_write(&response.archive),
        "Replaced: all keys. Later writes are lost, and sessions that hold a lock end".to_owned(),
    ];
    let registrations = if response.archive.cluster_id == response.cluster_id {
        "services, checks, prepared queries"
    } else {
        lines.push(
            "Added if missing: services, checks, prepared queries, and tenants that were not deleted here".to_owned(),
        );
        "existing registrations"
    };
    lines.push(format!(
        "Kept as they are now: {acl}{registrations}, servers, agents, certificates, join tokens and the audit log"
    ));
    for (label, parts) in [
        ("Settings from the archive", &response.coverage.settings_restored),
        ("Not restored", &response.coverage.left_behind),
    ] {
        if !parts.is_empty() {
            lines.push(format!("{label}: {}", parts.join("; ")));
        }
    }
    lines.extend(describe_acl_change(response));
    if let [first, ..] = response.coverage.acl_not_restored.as_slice() {
        lines.push(format!(
            "Not restored; to get one of them back, and no key, use `konsulctl snapshot restore` with `--only {}`:\n{}",
            escape_single_line(first.object.as_bytes()),
            list_acl_objects(&response.coverage.acl_not_restored)
        ));
    }
    if response.archive.maker.datacenter.is_some() || response.archive.cluster_id != response.cluster_id {
        lines.extend(datacenter_warning(&response.archive, &response.datacenter));
    }
    lines.join("\n")
}

pub(super) fn describe_newest_write(archive: &ArchiveInfo) -> String {
    if archive.until.is_empty() {
        return format!("Newest write: before {}", output::with_age(&archive.created, now_ms()));
    }
    format!("Newest write: {}", output::with_age(&archive.until, now_ms()))
}

/// Warns if the datacenter had another name than `ours`, or may have had one.
pub(super) fn datacenter_warning(archive: &ArchiveInfo, ours: &str) -> Option<String> {
    match archive.maker.datacenter.as_deref() {
        Some(name) if name == ours => None,
        Some(name) => Some(format!(
            "The datacenter was {name}, and is {ours} here, so DNS names, ?dc= and policies with {name} do not work. To \
             keep them, set http.datacenter = {name:?} on each server, and restart them"
        )),
        None => Some(format!(
            "The datacenter is {ours} here, and the archive does not record its name. If it was another one, set \
             http.datacenter on each server and restart them, because DNS names and policies depend on it"
        )),
    }
}

/// Lists the objects that `--only` restores, one on each line.
pub(super) fn list_acl_objects(all: &[AclDifference]) -> String {
    let mut lines = Vec::new();
    for difference in all.iter().take(LISTED_ACL_OBJECTS_MAX) {
        let change = if difference.missing { "deleted" } else { "changed" };
        let description = output::shorten_for_cell(&difference.description);
        let object = escape_single_line(difference.object.as_bytes());
        lines.push(format!("  {object} ({change}) {description}").trim_end().to_owned());
    }
    if all.len() > LISTED_ACL_OBJECTS_MAX {
        lines.push(format!("  and {} more, which --json lists", all.len() - LISTED_ACL_OBJECTS_MAX));
    }
    lines.join("\n")
}

/// Describes the change of access control, or returns `None` if there is none.
fn describe_acl_change(done: &RestoreResponse) -> Option<String> {
    if done.tokens_left_out > 0 {
        let tokens = done.tokens_left_out;
        return Some(format!(
            "This cluster keeps its own policies and tokens. Tokens of the archive that are not valid here: {tokens}"
        ));
    }
    let warning = revoked_tokens_warning(done.tokens, &done.archive.created);
    let Some(mode) = done.access_control else {
        // Access control is unchanged, so there is something to report only if tokens became valid again.
        return warning.map(|warning| {
            format!("Access control was restored earlier: all tokens of the archive are valid here\n{warning}")
        });
    };
    let was = if done.dry_run { "would be" } else { "was" };
    let mode = mode.as_str();
    let warning_line = warning.map(|warning| format!("\n{warning}")).unwrap_or_default();
    Some(format!("Access control {was} restored from the archive: {mode}, with its policies and tokens{warning_line}"))
}

/// Warns that tokens which were revoked after the backup are valid again. Returns `None` if the archive has no tokens.
pub(super) fn revoked_tokens_warning(tokens: u64, created: &str) -> Option<String> {
    (tokens > 0).then(|| {
        format!(
            "Tokens that were deleted after {created} are valid again, unless this command has read their deletion in the \
             archived log. Find them with `konsulctl acl token list`, and delete them again. Also repeat any later `client disable` or `tenant rotate --compromised`"
        )
    })
}
