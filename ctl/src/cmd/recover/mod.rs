//! `konsulctl recover`: continuing with one node when a majority of the voters is lost for good.
//!
//! The daemon's binary reads the remaining data of each node. A pure rule decides which node continues.

mod node;
mod plan;
mod rejoin;
mod risks;
mod run;
mod running_node;
mod service;

use crate::{context::Context, exit::Exit, output};
use konsul_api::recover::StoppedNode;
use node::LocalNodeArgs;
use std::path::PathBuf;

/// `konsulctl recover …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RecoverCommand {
    /// Recover the cluster from this node: check the other members, back up its data, and restart it as the only voter
    #[command(
        after_help = "Use this only if a majority is permanently lost. Run it on the host of the node that the plan \
                      chooses; a learner in another site will do. It first asks the other members, and refuses if a \
                      majority answers, if one has newer writes, or if another take-over has begun. Then it stops the \
                      node, and starts it again. Writes that only the lost nodes had are lost. After an interruption, \
                      run it again. The other nodes come back with `konsulctl recover rejoin`.\n\n\
                      Examples:\n  konsulctl recover run --dry-run\n  \
                      konsulctl recover run --dead n2 --dead n3 --cluster 8d2c9f0e-…\n\n\
                      Exit codes: 0 the node leads a cluster of one and accepts writes, 1 failed: remove the \
                      cause, and run it again, 2 wrong usage, 3 refused, or not \
                      needed: nothing was changed, 4 what is left is damaged, 7 the cluster was recovered, \
                      but the node does not serve yet: see its log"
    )]
    Run(run::RecoverRunArgs),
    /// Rejoin this host to a cluster that was recovered without it
    #[command(
        after_help = "For a member that a recovered cluster refuses, or that has permanently lost its quorum. It stops the \
                      node, and asks the cluster to admit it as a new member with the same name. Only then does it set \
                      the data aside. It counts the writes that the cluster lacks, and lists them in a file. With a \
                      token for a learner the node does not vote. After an interruption, run it again.\n\n\
                      Examples:\n  sudo konsulctl recover rejoin -            # then paste the token\n  \
                      sudo konsulctl recover rejoin --token-file token.txt\n\n\
                      Exit codes: 0 the node is a member again, 1 failed, 2 wrong usage, 3 refused, or not \
                      needed: nothing was changed, 7 the node was started, but is not ready yet: see its log"
    )]
    Rejoin(rejoin::RejoinArgs),
    /// Describe the data of a stopped node
    #[command(
        after_help = "Run it on each host that still has data, and give the reports to `recover run --dry-run`, which \
        shows the node to recover from.\n\n\
        Examples:\n  konsulctl recover inspect --json >n1.json\n  konsulctl recover inspect /mnt/old-disk/konsul\n\n\
        Exit codes: 0 the data was read, damaged or not, 1 failed, 2 wrong usage, 3 there is no data of a node, or the node runs"
    )]
    Inspect {
        /// Its data directory [default: that of the configuration]
        dir: Option<PathBuf>,
        #[command(flatten)]
        node: LocalNodeArgs,
    },
}

pub(crate) async fn run(recover: RecoverCommand, context: &Context) -> anyhow::Result<Exit> {
    match recover {
        RecoverCommand::Run(run) => run::run(&run, context).await,
        RecoverCommand::Rejoin(rejoin) => rejoin::run(rejoin, context).await,
        RecoverCommand::Inspect { dir, node } => {
            let stopped = node.inspect(dir.as_deref())?;
            context.output.print_result(&stopped, || describe(&stopped))
        }
    }
}

fn describe(node: &StoppedNode) -> String {
    let describe_member = |member: &konsul_api::archive::ArchivedMember| {
        format!("{}{}", member.name, if member.voter { "" } else { " (learner)" })
    };
    let mut fields = vec![
        ("Node", format!("{} (id {}) in {}", node.name, node.node_id, node.data_dir)),
        ("Cluster", format!("{}, epoch {}", node.cluster_id, node.epoch)),
        ("Last entry", format!("{} of term {}", node.last.index, node.last.term)),
        ("Committed", format!("{} at least", node.committed)),
        ("Snapshot", node.snapshot.to_string()),
        ("Members", node.members.iter().map(describe_member).collect::<Vec<_>>().join(", ")),
    ];
    fields.extend(node.damage.iter().map(|damage| ("Damaged", damage.clone())));
    fields.extend(node.left_behind.iter().map(|why| ("Excluded", why.clone())));
    output::format_fields(&fields)
}
