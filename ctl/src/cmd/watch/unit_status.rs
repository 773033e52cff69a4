//! Reports to systemd whether the watch has applied the newest state. The check of the unit reads that status.

use crate::{context::Context, host::own_unit};
use konsul_api::unit_report::{APPLIED_TEXT, UNAPPLIED_TEXT, UnitReport, UnitState};

pub(super) fn report_applied(context: &Context) {
    report(APPLIED_TEXT, context);
}

/// Reports a wait that is part of a normal rollout, and no problem yet.
pub(super) fn report_waiting(text: &str, context: &Context) {
    context.output.note(text);
    report(text, context);
}

pub(super) fn report_unapplied(why: &str, context: &Context) {
    report(&UnitReport::new(UnitState::Unapplied, &format!("{UNAPPLIED_TEXT}{why}")).to_string(), context);
}

/// A failure only warns, because the application needs its changes more than the report.
fn report(status: &str, context: &Context) {
    if let Err(error) = own_unit::report(status, false) {
        context.output.warn(&format!("{error:#}"));
    }
}
