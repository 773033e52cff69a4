//! The messages between `konsulctl lock` and its guard: lines of JSON on a socket, which is the guard's standard input.

use anyhow::Context as _;
use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
        recvmsg, sendmsg,
    },
    process::Signal,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    ffi::OsString,
    io::{self, IoSlice, IoSliceMut, Write as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};

/// The name of the guard's process. It lacks "konsul", so that `pkill -9 konsulctl` leaves the guard to do its work.
pub(super) const GUARD_NAME: &str = "lock-guard";
/// Time between SIGTERM and SIGKILL.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(8);
/// The signals that the command gets in place of `konsulctl lock`.
pub(super) const FORWARDED_SIGNALS: [Signal; 7] =
    [Signal::HUP, Signal::USR1, Signal::USR2, Signal::TERM, Signal::INT, Signal::QUIT, Signal::ABORT];

/// The first message to the guard. The command is not among the guard's arguments, where `pkill -f` would find it.
#[derive(Serialize, Deserialize)]
pub(super) struct Start {
    pub(super) command: Vec<OsString>,
    /// The process group that the command joins; `None`: it gets its own.
    pub(super) group: Option<i32>,
}

/// Each further message to the guard.
#[derive(Serialize, Deserialize)]
pub(super) enum Order {
    /// All processes have to be gone at this uptime, unless another deadline follows. The command starts after the first one.
    Deadline(String),
    /// Forwards the signal with this number.
    Signal(i32),
}

/// The way in which a command has ended. It is the guard's only message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cmd::lock) enum CommandOutcome {
    Exited(u8),
    /// The command could not be started, for this reason.
    NotStarted(String),
    /// The lock was lost, and the command was stopped.
    Stopped,
    /// The guard was killed, and the command was killed in turn.
    Unguarded,
    /// Some processes of the command belong to another user and still run, as below `sudo`.
    PartlyStopped,
}

pub(super) fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    socket.write_all(&line)
}

/// The reading side of the socket.
pub(super) struct Receiver(Lines<BufReader<tokio::net::UnixStream>>);

impl Receiver {
    /// Also makes writes to the socket fail instead of waiting.
    pub(super) fn new(socket: &UnixStream) -> io::Result<Receiver> {
        socket.set_nonblocking(true)?;
        Ok(Receiver(BufReader::new(tokio::net::UnixStream::from_std(socket.try_clone()?)?).lines()))
    }

    /// Returns the next message; `None`: the other process has ended. Cancel safe.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}

/// Passes the standard input of this process to the guard, before any message.
pub(super) fn send_input(socket: &UnixStream) -> io::Result<()> {
    let input = io::stdin();
    let descriptors = [input.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(socket, &[IoSlice::new(b"\n")], &mut control, SendFlags::empty())?;
    Ok(())
}

pub(super) fn receive_input(socket: &UnixStream) -> anyhow::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let input = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    input.context("no standard input was passed")
}
