//! Finds contact points in AWS: the private addresses of the running EC2 instances that have a certain tag.
//!
//! This module calls EC2's query API directly, because AWS's SDK would add a hundred crates and a second cryptographic provider for a
//! single request. It needs the permission ec2:DescribeInstances.

mod credentials;
mod describe_instances;
mod sign;

use super::AwsConfig;
use super::method_state::DiscoveryResult;
use crate::fetch::{self, FetchError, Reply};
use credentials::{CredentialsError, CredentialsProvider};
use describe_instances::{DescribeError, Page};
use konsul_replication::clock::Clock;
use konsul_replication::tls::ServerTrust;
use sign::signed_request;
use std::time::Duration;

/// How long a response is used. Instances come and go, and EC2 limits the rate of requests.
const RESULT_TTL: Duration = Duration::from_secs(60);
/// Number of pages that are read at most, each with up to a thousand instances.
const PAGES_MAX: usize = 20;
/// Longest response. A thousand instances are about 5 MB.
const BODY_BYTES_MAX: usize = 32 << 20;

/// The reason why EC2 gave no usable response.
#[derive(Debug, thiserror::Error)]
pub(super) enum AwsError {
    #[error("read the AWS credentials")]
    Credentials(#[source] CredentialsError),
    #[error("determine the AWS region; set discovery.aws_region")]
    Region(#[source] CredentialsError),
    #[error("ask EC2 for instances")]
    Http(#[source] FetchError),
    #[error("ask EC2 for instances")]
    Describe(#[source] DescribeError),
}

/// Finds contact points with EC2's API.
#[derive(Debug)]
pub(super) struct AwsDiscovery {
    config: AwsConfig,
    clock: Clock,
}

impl AwsDiscovery {
    pub(super) fn new(config: AwsConfig, clock: Clock) -> AwsDiscovery {
        AwsDiscovery { config, clock }
    }

    pub(super) async fn discover(&self) -> Result<DiscoveryResult, AwsError> {
        let provider = CredentialsProvider(&self.config.environment);
        let region = match &self.config.region {
            Some(region) => region.clone(),
            None => provider.region().await.map_err(AwsError::Region)?,
        };
        let endpoint = self.config.endpoint.clone().unwrap_or_else(|| describe_instances::endpoint(&region));
        let credentials = provider.credentials().await.map_err(AwsError::Credentials)?;
        let mut response = DiscoveryResult::new(RESULT_TTL);
        let mut next_page_token = None;
        for _ in 0..PAGES_MAX {
            let body = describe_instances::request_form(
                &self.config.tag_key,
                self.config.tag_value.as_deref(),
                next_page_token.as_deref(),
            );
            let request = signed_request(&endpoint, &region, &credentials, body, self.clock.wall().as_millis());
            let reply = fetch::send(request, ServerTrust::System, BODY_BYTES_MAX).await.map_err(AwsError::Http)?;
            let page = page_from_reply(&reply).map_err(AwsError::Describe)?;
            response.add_host(&page.addresses, self.config.port);
            response.warnings.extend(page.warnings);
            next_page_token = page.next_token;
            if next_page_token.is_none() {
                break;
            }
        }
        // EC2 guarantees no order, so the addresses are sorted to stay in the same one.
        response.contact_points.sort();
        if !response.has_contact_points() && response.warnings.is_empty() {
            let value = self.config.tag_value.as_ref().map(|value| format!("={value}")).unwrap_or_default();
            let key = &self.config.tag_key;
            response.no_records = Some(format!("no running EC2 instance in {region} has the tag {key}{value}"));
        }
        Ok(response)
    }
}

fn page_from_reply(reply: &Reply) -> Result<Page, DescribeError> {
    if reply.status == 200 {
        describe_instances::parse_page(&reply.body)
    } else {
        Err(describe_instances::parse_error(reply.status, &reply.body))
    }
}
