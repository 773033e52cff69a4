//! Checks the units of systemd.

use super::root;
use std::fs;

/// `konsul.service` restarts every second while it fails. With a limit, such a service would stay failed after the repair.
#[test]
fn no_service_that_restarts_with_the_daemon_has_a_start_limit() {
    for file in fs::read_dir(root().join("systemd")).unwrap() {
        let path = file.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let has = |setting| text.lines().any(|line| line == setting);
        let restarts = has("[Service]") && has("PartOf=konsul.service");
        assert!(!restarts || has("StartLimitIntervalSec=0"), "{}", path.display());
    }
}
