//! The option `--konsuld` of the commands that run the daemon's binary.

use crate::backup::archive::daemon::KonsuldRunner;
use std::path::PathBuf;

/// Where the daemon's binary is.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct KonsuldArgs {
    /// Path of konsuld, which reads archives and data directories [default: next to konsulctl, else in $PATH]
    #[arg(long, value_name = "FILE", hide = true)]
    konsuld: Option<PathBuf>,
}

impl KonsuldArgs {
    pub(super) fn runner(&self) -> KonsuldRunner {
        KonsuldRunner { binary_path: self.konsuld.clone() }
    }
}
