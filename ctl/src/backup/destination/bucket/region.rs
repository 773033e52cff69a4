//! Finds the region of a bucket if none is configured: from the profile, or else from the EC2 instance.

use super::{credentials::parse_ini_section, http::Connector, variables::BucketEnvironment};
use crate::file::read_any_encoding;
use hyper::Request;
use object_store::{
    ClientOptions,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    client::{HttpClient, HttpConnector as _, HttpRequestBody},
};
use std::{path::PathBuf, time::Duration};
use tokio::{sync::OnceCell, time};

/// The metadata service of every EC2 instance.
const METADATA_URL: &str = "http://169.254.169.254";
/// Timeout of the metadata service, which is on the same machine. Outside of EC2 nothing answers.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// The region of the instance, requested once per run.
static INSTANCE_REGION: OnceCell<Option<String>> = OnceCell::const_new();

/// Returns the address of the metadata service.
pub(super) fn metadata_url(builder: &AmazonS3Builder, variables: &BucketEnvironment) -> String {
    let configured = builder.get_config_value(&AmazonS3ConfigKey::MetadataEndpoint);
    match configured.or_else(|| variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT")) {
        Some(endpoint) => endpoint.trim_end_matches('/').to_owned(),
        None => METADATA_URL.to_owned(),
    }
}

/// Adds a region to the builder, if one can be found. A server that is named by its address needs no AWS region.
pub(super) async fn add_region(
    builder: AmazonS3Builder,
    variables: &BucketEnvironment,
    connector: &Connector,
) -> AmazonS3Builder {
    let has = |key| builder.get_config_value(&key).is_some();
    if has(AmazonS3ConfigKey::Region) {
        return builder;
    }
    let has_endpoint = has(AmazonS3ConfigKey::Endpoint) || has(AmazonS3ConfigKey::S3Endpoint);
    let mut region = profile_region(variables);
    if region.is_none() && !has_endpoint && !connector.is_metadata_disabled {
        region = INSTANCE_REGION.get_or_init(|| fetch_instance_region(connector)).await.clone();
    }
    match region {
        Some(region) => builder.with_region(region),
        None => builder,
    }
}

/// Reads the region from the configuration file that all AWS programs use.
fn profile_region(variables: &BucketEnvironment) -> Option<String> {
    let path = match variables.get("AWS_CONFIG_FILE") {
        Some(named) => PathBuf::from(named),
        None => PathBuf::from(variables.get("HOME")?).join(".aws/config"),
    };
    let text = read_any_encoding(&path).ok()?;
    let section = match variables.get("AWS_PROFILE") {
        Some(profile) if profile != "default" => format!("profile {profile}"),
        Some(_) | None => "default".to_owned(),
    };
    parse_ini_section(&text, &section).get("region").map(|region| (*region).to_owned())
}

/// Returns `None` if this host is not an EC2 instance.
async fn fetch_instance_region(connector: &Connector) -> Option<String> {
    let client = connector.connect(&ClientOptions::new()).ok()?;
    let url = &connector.metadata_url;
    let token_request =
        Request::put(format!("{url}/latest/api/token")).header("x-aws-ec2-metadata-token-ttl-seconds", "60");
    let token = fetch_metadata(&client, token_request).await?;
    let region_request =
        Request::get(format!("{url}/latest/meta-data/placement/region")).header("x-aws-ec2-metadata-token", &token);
    let region = fetch_metadata(&client, region_request).await?;
    let region = region.trim();
    if region.is_empty() { None } else { Some(region.to_owned()) }
}

/// Returns the text of a successful response of the metadata service.
async fn fetch_metadata(client: &HttpClient, request: hyper::http::request::Builder) -> Option<String> {
    let request = request.body(HttpRequestBody::empty()).ok()?;
    let response = time::timeout(METADATA_TIMEOUT, client.execute(request)).await.ok()?.ok()?;
    let is_success = response.status().is_success();
    let body = response.into_body().bytes().await.ok()?;
    if is_success { String::from_utf8(body.to_vec()).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{backup::destination::bucket::progress::TransferProgress, output::Output};
    use std::sync::Arc;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    /// The proxy does not exist, and must not be used.
    fn connector(metadata_url: String) -> Connector {
        let progress = Arc::new(TransferProgress::new(Output::new(false)));
        let proxy = konsul_net::WebProxy::new("127.0.0.1:1", "127.0.0.1:1", "").expect("a proxy");
        Connector { progress, metadata_url, is_metadata_disabled: false, proxy }
    }

    /// Simulates the metadata service on loopback: answers each request in turn, and returns the requests.
    async fn mock_metadata(listener: TcpListener, responses: &[&str]) -> Vec<String> {
        let mut requested = Vec::new();
        for response in responses {
            let (mut stream, _) = listener.accept().await.expect("accept");
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.expect("a request"));
            }
            requested.push(String::from_utf8(request).expect("text").to_lowercase());
            stream.write_all(response.as_bytes()).await.expect("answer");
        }
        requested
    }

    async fn requests_and_region(responses: &[&str]) -> (Vec<String>, Option<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let metadata_url = format!("http://{}", listener.local_addr().expect("address"));
        let connector = connector(metadata_url);
        tokio::join!(mock_metadata(listener, responses), fetch_instance_region(&connector))
    }

    #[tokio::test]
    async fn the_instance_region_is_requested_with_a_token() {
        const TOKEN_RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nt0k";
        let (requested, region) =
            requests_and_region(&[TOKEN_RESPONSE, "HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\neu-central-1"]).await;
        assert_eq!(region.as_deref(), Some("eu-central-1"));
        assert!(requested[0].starts_with("put /latest/api/token http/1.1"), "{requested:?}");
        assert!(requested[1].contains("x-aws-ec2-metadata-token: t0k"), "{requested:?}");
        let (_, region) = requests_and_region(&["HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n"]).await;
        assert_eq!(region, None);
    }

    #[tokio::test]
    async fn a_configured_region_or_endpoint_skips_the_metadata_service() {
        // No server listens at this address, so a request would fail the test.
        let connector = connector("http://127.0.0.1:1".to_owned());
        let variables = BucketEnvironment::for_bucket("bucket");
        let region = async |builder| {
            add_region(builder, &variables, &connector).await.get_config_value(&AmazonS3ConfigKey::Region)
        };
        let named = AmazonS3Builder::new().with_region("eu-west-1");
        assert_eq!(region(named).await.as_deref(), Some("eu-west-1"));
        let elsewhere = AmazonS3Builder::new().with_endpoint("http://127.0.0.1:9000");
        let of_profile = profile_region(&variables);
        assert_eq!(region(elsewhere).await, of_profile);
    }
}
