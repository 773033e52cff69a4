//! Includes the service files of Consul in a reload, until the move from Consul is finished.
//!
//! The daemon may not read these files. `konsul-migrate.service` converts them for each connection to its socket, and responds with
//! a JSON list of their mistakes.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

const MIGRATE_SOCKET_PATH: &str = "/run/konsul/migrate.sock";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether this host can still return to Consul.
pub(super) fn is_move_unfinished() -> bool {
    Path::new(MIGRATE_SOCKET_PATH).exists()
}

/// Asks the migration service to convert the files of Consul, by connecting to its socket. Returns the mistakes that it reports, or the
/// reason why it did not respond.
pub(super) async fn request_conversion() -> Vec<String> {
    let exchange = async {
        let mut response = Vec::new();
        UnixStream::connect(MIGRATE_SOCKET_PATH).await?.read_to_end(&mut response).await?;
        io::Result::Ok(serde_json::from_slice(&response)?)
    };
    match timeout(RESPONSE_TIMEOUT, exchange).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(mistakes) => mistakes,
        // No migration runs on this host, or it concerns the daemon of another user.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Vec::new(),
        Err(error) => {
            vec![format!("the files of Consul were not read: {error}; see `systemctl status konsul-migrate`")]
        }
    }
}
