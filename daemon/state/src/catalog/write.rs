//! The commands of the catalog.

use super::register::{Registration, register};
use super::{put_check, remove_check, remove_node, remove_service};
use crate::check::{Check, CheckStatus, RegistrationOrigin};
use crate::fields::{fields, variants};
use crate::proposal::{ChangeScope, ChangedRows, LogCommand, expect_none_or_written};
use crate::rows::{self, too_large_reason};
use crate::schema::{CHECKS, NODES};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError};

/// A change of the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "it is made, encoded and dropped: no list of them is kept")]
pub enum CatalogWrite<'a> {
    /// Registers a host, a service or checks. The outcome is [`crate::Outcome::None`].
    Register(Registration<'a>),
    /// Removes an object. The outcome is [`crate::Outcome::Written`]: whether the object existed.
    Deregister(Deregistration<'a>),
    /// Reports the result of a check. The outcome is [`crate::Outcome::Written`]: whether the check exists.
    ReportCheck(CheckReport<'a>),
}

/// Removes a host with everything on it, or one service with its checks, or one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deregistration<'a> {
    /// The host.
    pub node: &'a str,
    /// The id of the service to remove; empty: no service is given.
    pub service_id: &'a str,
    /// The id of the check to remove; empty: no check is given.
    pub check_id: &'a str,
}

/// A new result of an existing check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckReport<'a> {
    /// The host.
    pub node: &'a str,
    /// The id of the check.
    pub check_id: &'a str,
    /// The new status.
    pub status: CheckStatus,
    /// The output of the check.
    pub output: &'a str,
}

variants!(CatalogWrite<'a> { 25 => Register(registration), 26 => Deregister(deregistration), 27 => ReportCheck(report) });
fields!(Deregistration<'a> { node, service_id, check_id });
fields!(CheckReport<'a> { node, check_id, status, output });

impl CatalogWrite<'_> {
    /// Whether the change makes the state larger. Registrations by the leader do not count. They add a few small rows per member, and
    /// operators need to see which members are alive.
    pub(crate) fn adds_data(&self) -> bool {
        match self {
            CatalogWrite::Register(registration) => {
                !registration.checks.iter().any(|check| check.origin == RegistrationOrigin::Cluster)
            }
            CatalogWrite::Deregister(_) | CatalogWrite::ReportCheck(_) => false,
        }
    }
}

/// The outcome is whether the row to remove or to report on existed.
impl Proposal for CatalogWrite<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = &["register", "deregister", "check_report"];
    const GROUPABLE: bool = true;

    fn metric_label_position(&self) -> usize {
        match self {
            CatalogWrite::Register(_) => 0,
            CatalogWrite::Deregister(_) => 1,
            CatalogWrite::ReportCheck(_) => 2,
        }
    }

    fn convert_outcome(reply: Outcome) -> Result<bool, NotApplied> {
        expect_none_or_written(reply)
    }
}

impl<'a> LogCommand<'a> for CatalogWrite<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        match self {
            CatalogWrite::Register(registration) => register(w, index, registration),
            CatalogWrite::Deregister(deregistration) => {
                let Deregistration { node, service_id, check_id } = *deregistration;
                let removed = match (service_id, check_id) {
                    ("", "") => remove_node(w, index, node)?,
                    ("", check_id) => remove_check(w, index, node, check_id)?,
                    (service_id, _) => remove_service(w, index, node, service_id)?,
                };
                Ok(Outcome::Written(removed))
            }
            CatalogWrite::ReportCheck(report) => {
                let CheckReport { node, check_id, status, output } = *report;
                let Some(record) = w.tables.at(CHECKS).get(&w.txn, &rows::key(&[node, check_id]))?.map(<[u8]>::to_vec)
                else {
                    return Ok(Outcome::Written(false));
                };
                let check = rows::decode::<Check<'_>>(&record).map_err(|e| CHECKS.damaged(e))?.value;
                let check = Check { status, output, ..check };
                if let Some(why) = too_large_reason("the check", &check) {
                    return Ok(Outcome::Refused(why));
                }
                Ok(match put_check(w, index, &check)? {
                    Ok(()) => Outcome::Written(true),
                    Err(why) => Outcome::Refused(why),
                })
            }
        }
    }

    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        let host = |name: &str| ChangedRows::Known(ChangeScope::WholeHost, vec![(NODES, rows::key(&[name]).into())]);
        Some(match self {
            // The registration may remove a host that has this id and another name.
            CatalogWrite::Register(registration)
                if !registration.skip_node_update && !registration.node.id.is_empty() =>
            {
                ChangedRows::Unknown
            }
            CatalogWrite::Register(registration) => host(registration.node.name),
            CatalogWrite::Deregister(deregistration) => host(deregistration.node),
            CatalogWrite::ReportCheck(report) => ChangedRows::Known(
                ChangeScope::CheckAndLockedKeys,
                vec![(CHECKS, rows::key(&[report.node, report.check_id]).into())],
            ),
        })
    }
}
