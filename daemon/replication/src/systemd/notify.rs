//! Sends messages to the service manager (`NOTIFY_SOCKET`), one after the other.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use sd_notify::NotifyState;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

/// Longer texts are truncated, because they are shown in one line.
const STATUS_CHARS_MAX: usize = 240;

/// A message to the service manager.
#[derive(Debug)]
pub(super) enum Message {
    /// The start or a reload is complete.
    Ready,
    Status(String),
    Reloading,
    Stopping,
    /// The process is healthy. This resets the watchdog.
    FeedWatchdog,
    /// The process is stalled. This triggers the watchdog at once, instead of after its timeout.
    TriggerWatchdog,
    /// The start or the stop takes at least this much longer from now.
    ExtendTimeout(Duration),
    /// Keep this descriptor for the next process under this name, and replace the one that was kept before.
    StoreFd(&'static str, OwnedFd),
}

/// Sends messages, if there is a service manager.
#[derive(Debug)]
pub(super) struct Notifier {
    has_service_manager: bool,
    has_send_failed: bool,
}

impl Notifier {
    pub(super) fn from_env() -> Notifier {
        Notifier {
            has_service_manager: std::env::var_os("NOTIFY_SOCKET").is_some_and(|path| !path.is_empty()),
            has_send_failed: false,
        }
    }

    /// Returns the interval in which the service manager expects messages, if its watchdog is enabled.
    pub(super) fn watchdog_interval() -> Option<Duration> {
        sd_notify::watchdog_enabled().filter(|every| !every.is_zero())
    }

    /// Sends a message. This may block if the service manager does not read, so threads with other work must not call it.
    pub(super) fn send(&mut self, message: &Message) {
        if !self.has_service_manager {
            return;
        }
        let sent = match message {
            Message::Ready => sd_notify::notify(&[NotifyState::Ready]),
            Message::Status(text) => sd_notify::notify(&[NotifyState::Status(&one_line(text))]),
            // Both values are in one message, because the time must not arrive after the state to which it belongs.
            Message::Reloading => {
                NotifyState::monotonic_usec_now().and_then(|since| sd_notify::notify(&[NotifyState::Reloading, since]))
            }
            Message::Stopping => sd_notify::notify(&[NotifyState::Stopping]),
            Message::FeedWatchdog => sd_notify::notify(&[NotifyState::Watchdog]),
            Message::TriggerWatchdog => sd_notify::notify(&[NotifyState::WatchdogTrigger]),
            Message::ExtendTimeout(by) => {
                let micros = u32::try_from(by.as_micros()).unwrap_or(u32::MAX);
                sd_notify::notify(&[NotifyState::ExtendTimeoutUsec(micros)])
            }
            Message::StoreFd(name, fd) => store_fd(name, fd),
        };
        match sent {
            Ok(()) => self.has_send_failed = false,
            Err(error) if !self.has_send_failed => {
                self.has_send_failed = true;
                tracing::warn!(%error, "cannot report the state of this node to the service manager");
            }
            Err(_) => {}
        }
    }
}

/// Passes a descriptor to systemd's store, in place of any earlier one with this name. Does nothing without a notification socket.
fn store_fd(name: &str, fd: &OwnedFd) -> io::Result<()> {
    sd_notify::notify(&[NotifyState::Custom(&format!("FDSTOREREMOVE=1\nFDNAME={name}"))])?;
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    let text = format!("FDSTORE=1\nFDNAME={name}\n");
    let fds = [fd.as_fd()];
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&fds)), "there is space for one descriptor");
    sendmsg(&socket, &[IoSlice::new(text.as_bytes())], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Replaces control characters. A line break would end the text and start another message, such as `READY=1` in the name of a node.
fn one_line(text: &str) -> String {
    text.chars().take(STATUS_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_with_any_content_is_sent_as_one_line() {
        assert_eq!(one_line("follows \"a\nREADY=1\r\""), "follows \"a READY=1 \"");
        assert_eq!(one_line(&"ü".repeat(1000)).chars().count(), STATUS_CHARS_MAX);
    }
}
