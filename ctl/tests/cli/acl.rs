//! `konsulctl acl`, against a server that answers like 1.1.0.

use super::{
    run::{assert_code, run, stderr},
    server::Server,
};

#[test]
fn enabling_access_control_in_an_older_cluster_names_its_version_and_the_alternative() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    let output = run(&server, dir.path(), &["acl", "enable"]);
    assert_code(&output, 1);
    let message = stderr(&output);
    assert!(message.contains("needs version 8") && message.contains("--anonymous discovery"), "{message}");
}
