//! Communication with the service manager: passed sockets and status messages. Without a service manager, no messages are sent,
//! and the node opens its ports itself.
//!
//! This module does not depend on the purpose of the sockets, the conditions for a ready node, or the work of the watched threads.

mod enabled;
mod notify;
mod own_port;
mod progress_monitor;
mod pulse;
mod sockets;
mod supervisor;

pub use enabled::is_enabled;
pub use own_port::open_port;
pub use progress_monitor::ThreadHealth;
pub use pulse::{ProgressCounters, WatchedThread};
pub use sockets::{PassedSockets, SocketsError};
pub use supervisor::{ReadyCondition, Supervisor, UnitStatus};
