//! Finds EC2 instances by their tags, using a server that checks signatures.

use crate::discovery::TestNode;
use crate::discovery::moto::Moto;
use konsuld::cluster::discovery::{AwsConfig, AwsEnvironment, DiscoveryConfig, Method};
use serde::Deserialize;

/// The line that the script prints when it is ready.
#[derive(Debug, Deserialize)]
struct Ec2 {
    endpoint: String,
    access_key_id: String,
    secret_access_key: String,
    /// Addresses of the running instances with the tag konsul=production.
    production: Vec<String>,
    /// Addresses of the running instances with the tag konsul and any value.
    any: Vec<String>,
}

fn config(moto: &Moto<Ec2>, tag_value: Option<&str>, secret: &str) -> DiscoveryConfig {
    let environment = AwsEnvironment {
        access_key_id: Some(moto.startup_info.access_key_id.clone()),
        secret_access_key: Some(secret.into()),
        ..AwsEnvironment::default()
    };
    let aws = AwsConfig {
        region: Some("eu-west-1".into()),
        tag_key: "konsul".into(),
        tag_value: tag_value.map(Into::into),
        endpoint: Some(moto.startup_info.endpoint.clone()),
        port: 8300,
        environment,
    };
    DiscoveryConfig { aws: Some(aws), ..DiscoveryConfig::default() }
}

fn contact_points(addresses: &[String]) -> Vec<String> {
    let mut points: Vec<String> = addresses.iter().map(|address| format!("{address}:8300")).collect();
    points.sort();
    points
}

// All cases share one server, because it takes seconds to start.
#[tokio::test]
async fn tagged_running_instances_are_discovered_only_with_a_valid_request_signature() {
    let mut moto: Moto<Ec2> = Moto::start(include_str!("ec2.py"));
    let secret = moto.startup_info.secret_access_key.clone();
    assert_eq!((moto.startup_info.production.len(), moto.startup_info.any.len()), (3, 4));

    let node = TestNode::new(&config(&moto, Some("production"), &secret));
    assert_eq!(node.discover().await, contact_points(&moto.startup_info.production));
    assert!(node.discovery.cached_contact_points().iter().all(|point| point.source == Method::Aws));
    let any_value = TestNode::new(&config(&moto, None, &secret));
    assert_eq!(any_value.discover().await, contact_points(&moto.startup_info.any));

    let forger = TestNode::new(&config(&moto, Some("production"), "not the secret"));
    assert_eq!(forger.discover().await, [""; 0]);
    let (method, why) = forger.discovery.failing_methods().remove(0);
    assert!(method == Method::Aws && why.contains("refused with 40"), "{why}");

    // This stops the instances with the tag konsul=production. One with another value keeps running.
    assert_eq!(moto.send_command("stop"), "stopped");
    let later = TestNode::new(&config(&moto, Some("production"), &secret));
    assert_eq!(later.discover().await, [""; 0]);
    assert_eq!(later.discovery.failing_methods(), Vec::new(), "an empty list is an answer");
}
