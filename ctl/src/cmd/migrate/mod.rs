//! `konsulctl migrate`: replaces Consul in place. daemon/docs/internals/migration.md describes the protocol.
//!
//! `prepare` leaves a service on each host, which runs the `protocol`. `switch` and `back` only request an attempt in the cluster's
//! `record`, and watch it. The protocol acts through the traits of `seam`, which `host`, `cluster` and `copy` implement.

mod cluster;
mod consul;
mod copy;
mod host;
mod loss;
mod plan;
mod prepare;
mod protocol;
mod record;
mod request;
mod seam;
mod status;

pub(crate) use host::is_konsul_aside;

use crate::{context::Context, exit::Exit, journal};
use cluster::LiveCluster;
use host::{Installation, LiveHost};

/// `konsulctl migrate …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Migrate {
    /// Show what of a running Consul comes along, and what stays behind
    Plan(plan::Plan),
    /// Set up Konsul beside Consul on this host; clients notice nothing
    Prepare(prepare::Prepare),
    /// Show how far each host is, and where Consul and Konsul differ
    #[command(after_help = "Run it on a server. It changes nothing.\n\nExamples:\n  sudo konsulctl migrate status")]
    Status,
    /// Give Konsul the data and the ports of Consul, on all hosts
    Switch(request::Switch),
    /// Give Consul the data and its ports again, on all hosts
    Back(request::Back),
    /// Carry out the switch and the way back on this host; konsul-migrate.service runs this command
    #[command(after_help = "Examples:\n  systemctl status konsul-migrate")]
    Follow,
}

pub(crate) async fn run(migrate: &Migrate, context: &Context) -> anyhow::Result<Exit> {
    // The environment of an operator usually names Consul.
    let konsul = &Context::new(host::konsul(), context.output);
    match migrate {
        Migrate::Plan(args) => Box::pin(plan::run(args, context)).await,
        Migrate::Prepare(args) => Box::pin(prepare::run(args, konsul)).await,
        Migrate::Status => Box::pin(status::run(konsul)).await,
        Migrate::Switch(args) => Box::pin(request::switch(args, konsul)).await,
        Migrate::Back(args) => Box::pin(request::back(args, konsul)).await,
        Migrate::Follow => {
            journal::connect("migrate");
            let installation = Installation::load()?;
            let host = LiveHost::new(&installation, &konsul.client)?;
            let cluster = LiveCluster { host: &installation, konsul };
            match protocol::follow(host, &cluster, installation.report()).await? {}
        }
    }
}
