//! Prints a plan.

use crate::{
    apply::{
        cluster,
        directory::{KvValue, UnappliableFile},
        plan::ApplyStep,
        secrets::secret_part,
    },
    context::Context,
    keys::display::{describe_writer, format_time},
    output::difference::{diff_lines, escape_line},
};
use konsul_api::{
    history::{ChangeKind, KeyChange},
    kv::KvEntry,
};
use serde_json::json;

/// A value of one line up to this length stands beside its key.
const INLINE_BYTES_MAX: usize = 60;

/// How steps are described.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepStyle {
    /// Whether the steps are about to be made.
    pub(super) will_be_applied: bool,
    pub(super) hides_values: bool,
}

/// Prints what differs, and who made the difference.
pub(super) async fn print_steps(steps: &[ApplyStep], style: StepStyle, context: &Context) -> anyhow::Result<()> {
    if steps.is_empty() {
        return Ok(());
    }
    let changes = cluster::last_changes(steps, context).await?;
    let last_change = |step: &ApplyStep| step.key().and_then(|key| changes.get(key));
    if !context.output.is_json() {
        let lines: Vec<String> = steps.iter().map(|step| describe_step(step, last_change(step), style)).collect();
        return context.output.print_line(lines.join("\n"));
    }
    for step in steps {
        let (kind, name) = step.kind_and_name();
        let by = last_change(step).map(|change| describe_writer(&change.writer));
        context.output.print_json_line(
            &json!({ "kind": kind, "name": String::from_utf8_lossy(name), "change": action_name(step), "by": by,
                     "locked": step.conflicting_lock().is_some(),
                     "text": describe_step(step, last_change(step), style) }),
        )?;
    }
    Ok(())
}

/// Prints the files that cannot be compared.
pub(super) fn print_skipped(files: &[UnappliableFile], context: &Context) -> anyhow::Result<()> {
    for UnappliableFile { path, reason } in files {
        let name = path.to_string_lossy();
        let text = format!("! {}  (left out: {reason})", escape_line(name.as_bytes()));
        if context.output.is_json() {
            let line =
                json!({ "kind": "file", "name": name, "change": "none", "by": null, "locked": false, "text": text });
            context.output.print_json_line(&line)?;
        } else {
            context.output.print_line(text)?;
        }
    }
    Ok(())
}

fn action_name(step: &ApplyStep) -> &'static str {
    match step {
        ApplyStep::Delete { .. } => "delete",
        ApplyStep::WriteAcl { .. } | ApplyStep::Register { .. } | ApplyStep::Put { .. } => {
            if step.index() == 0 {
                "create"
            } else {
                "change"
            }
        }
    }
}

/// Describes a step: `~ app/color  blue → red  (last change: anna, 2026-12-22T14:02:00.000Z)`.
fn describe_step(step: &ApplyStep, last: Option<&KeyChange>, style: StepStyle) -> String {
    let (kind, name) = step.kind_and_name();
    let name = escape_line(name);
    let mark = if step.index() == 0 { '+' } else { '~' };
    let by = last.map(describe_last_change).unwrap_or_default();
    match step {
        ApplyStep::WriteAcl { stored, wanted, .. } => {
            let stored = stored.as_ref().map(|stored| stored.text.as_bytes());
            format!("{mark} {kind} {name}{}", indented(&diff_lines(stored, wanted.text.as_bytes())))
        }
        ApplyStep::Register { stored, wanted, .. } => {
            let stored = stored.as_ref().map(String::as_bytes);
            format!("{mark} {kind} {name}{}", indented(&diff_lines(stored, wanted.describe().as_bytes())))
        }
        ApplyStep::Put { stored, value, .. } => {
            let stays = match step.conflicting_lock().map(|lock| &lock.session) {
                Some(Some(session)) => format!("  (stays: locked by the session {session})"),
                Some(None) => "  (stays: part of a lock or a semaphore)".to_owned(),
                None => String::new(),
            };
            let hides_values = style.hides_values || secret_part(&name).is_some();
            let style = StepStyle { hides_values, ..style };
            format!("{mark} {name}{}", describe_put(stored.as_ref(), value, &format!("{stays}{by}"), style))
        }
        ApplyStep::Delete { is_mass_deletion, .. } => {
            let note = match (style.will_be_applied, is_mass_deletion) {
                (true, _) => "",
                (false, false) => "  (only with --prune)",
                (false, true) => "  (only with --prune=all)",
            };
            format!("- {name}{note}{by}")
        }
    }
}

fn describe_last_change(change: &KeyChange) -> String {
    let label = if change.kind == ChangeKind::Deleted { "deleted by" } else { "last change:" };
    format!("  ({label} {}, {})", describe_writer(&change.writer), format_time(change.time))
}

/// Describes the change of a value. `notes` end the first line.
fn describe_put(before: Option<&KvEntry>, value: &KvValue, notes: &str, style: StepStyle) -> String {
    let old_flags = before.map_or(0, |before| before.flags);
    let flags =
        if old_flags == value.flags { String::new() } else { format!("  flags {old_flags} → {}", value.flags) };
    let stored = before.map(|before| before.value.as_slice());
    if stored == Some(&value.bytes[..]) {
        return format!("{flags}{notes}");
    }
    if style.hides_values {
        return format!("  (value hidden){flags}{notes}");
    }
    match inline_change(stored, &value.bytes) {
        Some(change) => format!("  {change}{flags}{notes}"),
        None => format!("{flags}{notes}{}", indented(&diff_lines(stored, &value.bytes))),
    }
}

/// Returns `blue → red`, or only `red` for a new key. Returns `None` if a value does not fit beside its key.
fn inline_change(stored: Option<&[u8]>, wanted: &[u8]) -> Option<String> {
    let wanted = inline_value(wanted)?;
    match stored {
        Some(stored) => Some(format!("{} → {wanted}", inline_value(stored)?)),
        None => Some(wanted),
    }
}

/// Returns a value that fits beside its key. It is quoted if its ends would be invisible.
fn inline_value(value: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(value).ok()?;
    if text.len() > INLINE_BYTES_MAX || text.contains('\n') {
        return None;
    }
    let shown = escape_line(value);
    Some(if text.is_empty() || text.trim() != text { format!("\"{shown}\"") } else { shown })
}

fn indented(lines: &[String]) -> String {
    lines.iter().map(|line| format!("\n    {line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::inline_value;

    #[test]
    fn an_inline_value_is_escaped_once_and_quoted_if_it_is_empty_or_ends_with_a_space() {
        for (value, shown) in [
            (r#"{"a":"it's"}"#, r#"{"a":"it's"}"#),
            ("a\tb", r"a\tb"),
            ("हिन्दी", "हिन्दी"),
            ("a ", "\"a \""),
            ("", "\"\""),
        ] {
            assert_eq!(inline_value(value.as_bytes()).as_deref(), Some(shown));
        }
    }
}
