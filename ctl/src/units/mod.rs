//! Connects an installed systemd unit to the cluster: the work of `konsulctl unit`.
//!
//! [`plan_setup`] and [`plan_removal`] only look at the host. They return steps, which a dry run prints and [`Step::run`] carries out. The
//! result is a few plain files, so the application does not depend on this command afterwards.

mod await_result;
mod files;
mod plan;
mod preconditions;
mod recipe;
mod request;
mod run_lock;
mod step;
mod systemd;

pub(crate) use plan::{Plan, plan_removal, plan_setup};
pub(crate) use request::{Endpoint, Form, Host, OnChange, Probe, Request, Settings};
pub(crate) use run_lock::RunLock;
pub(crate) use step::Step;
