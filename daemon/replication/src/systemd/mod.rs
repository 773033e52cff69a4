//! Communication with the service manager: passed sockets and status messages. Without a service manager, no messages are sent,
//! and the node opens its ports itself.
//!
//! This module does not depend on the purpose of the sockets, the conditions for a ready node, or the work of the watched threads.

mod enabled;
mod notify;
mod progress_monitor;
mod sockets;
mod supervisor;
mod tcp_listener;
mod thread_progress;

pub use enabled::is_enabled;
pub use progress_monitor::ThreadHealth;
pub use sockets::{PassedSockets, SocketsError};
pub use supervisor::{ReadyCondition, Supervisor, UnitStatus};
pub use tcp_listener::open_port;
pub use thread_progress::{ProgressCounters, WatchedThread};
