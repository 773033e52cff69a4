//! The signals that end this program before its command is complete.

use crate::exit::Exit;
use anyhow::{Context as _, bail};
use std::{fs, pin::Pin};
use tokio::signal::{
    ctrl_c,
    unix::{Signal, SignalKind, signal},
};

/// SIGTERM and SIGINT, for commands that have to finish something first.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Option<Signal>,
}

impl StopSignals {
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("wait for signals");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: None,
        })
    }

    /// Also listens for SIGHUP, as from a lost ssh connection, unless `nohup` has asked to ignore it.
    pub(crate) fn with_hangup(self) -> anyhow::Result<Self> {
        let status = fs::read_to_string("/proc/self/status").context("read which signals are ignored")?;
        let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        let is_ignored = mask.is_some_and(|mask| mask & 1 == 1);
        let hangup = if is_ignored { None } else { Some(signal(SignalKind::hangup()).context("wait for signals")?) };
        Ok(Self { hangup, ..self })
    }

    /// Waits until this program is asked to end.
    pub(crate) async fn recv(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            Some(()) = async { self.hangup.as_mut()?.recv().await } => {}
        }
    }
}

/// Runs a command that Ctrl-C ends successfully. The command may be dropped at any time, because it only reads or can be repeated.
pub(crate) async fn succeed_on_ctrl_c(
    command: Pin<Box<impl Future<Output = anyhow::Result<Exit>>>>,
) -> anyhow::Result<Exit> {
    tokio::select! {
        interrupted = ctrl_c() => interrupted.context("wait for Ctrl-C").map(|()| Exit::Done),
        ended = command => ended,
    }
}

/// Does some work, which Ctrl-C ends with an error.
pub(crate) async fn fail_on_ctrl_c<T>(work: Pin<Box<impl Future<Output = anyhow::Result<T>>>>) -> anyhow::Result<T> {
    tokio::select! {
        interrupted = ctrl_c() => {
            interrupted.context("wait for Ctrl-C")?;
            bail!("interrupted")
        }
        done = work => done,
    }
}
