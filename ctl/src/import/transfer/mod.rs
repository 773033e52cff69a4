//! The parts that all imports and `migrate` share.
//!
//! An import has three steps. It reads the source into an inventory, gives each object a verdict without any I/O, and then writes the
//! objects that come along. Its report names all others. `migrate plan` shows the verdicts instead of writing.

mod cluster;
mod verdict;

pub(crate) use cluster::{Datacenters, may_filter_lists_silently, source, write_or_rejection_reason};
pub(crate) use verdict::{DryRunItem, ImportDecision, OmissionReport, PlanItem};

/// The id of the policy `global-management`, which every cluster has.
pub(crate) const MANAGEMENT_POLICY_ID: &str = "00000000-0000-0000-0000-000000000001";
