//! Finds the AWS credentials and region: from the environment, or else from the metadata of the instance (IMDSv2).

use super::super::AwsEnvironment;
use super::BODY_BYTES_MAX;
use crate::fetch::{self, FetchError, Request};
use bytes::Bytes;
use konsul_replication::tls::ServerTrust;
use serde::Deserialize;
use std::time::Duration;

/// Address of the metadata service on every EC2 instance.
const METADATA_SERVICE_URL: &str = "http://169.254.169.254";
/// Time limit for the metadata service. On EC2 it answers quickly, elsewhere not at all.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
const METADATA_TOKEN_TTL_SECONDS: &str = "60";

#[derive(Debug, thiserror::Error)]
pub(in crate::cluster::discovery) enum CredentialsError {
    #[error("only one of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY is set; set both")]
    IncompleteEnvironment,
    #[error(
        "the instance metadata did not answer; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the instance a role"
    )]
    Timeout,
    #[error("ask the instance metadata; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the instance a role")]
    Http(#[source] FetchError),
    #[error("the instance metadata answered {path} with {status}; does the instance have a role?")]
    HttpStatus { path: String, status: u16 },
    #[error("the response from the instance metadata to {path} cannot be read")]
    MalformedResponse { path: String },
}

/// Keys to sign requests with, as the metadata service describes them.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Credentials {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    /// Keys that expire are valid only with this token.
    #[serde(rename = "Token")]
    pub(super) session_token: Option<String>,
}

/// Finds credentials and region.
pub(super) struct CredentialsProvider<'a>(pub(super) &'a AwsEnvironment);

impl CredentialsProvider<'_> {
    /// Returns the credentials of the environment, or else of the instance's role. The latter are requested each time, because they expire.
    pub(super) async fn credentials(&self) -> Result<Credentials, CredentialsError> {
        let AwsEnvironment { access_key_id, secret_access_key, session_token, .. } = self.0.clone();
        match (access_key_id, secret_access_key) {
            (Some(access_key_id), Some(secret_access_key)) => {
                Ok(Credentials { access_key_id, secret_access_key, session_token })
            }
            (None, None) => self.role_credentials().await,
            (Some(_), None) | (None, Some(_)) => Err(CredentialsError::IncompleteEnvironment),
        }
    }

    /// Returns the region of the environment, or else that of the instance.
    pub(super) async fn region(&self) -> Result<String, CredentialsError> {
        match &self.0.region {
            Some(region) => Ok(region.clone()),
            None => {
                self.fetch_metadata("/latest/meta-data/placement/region", &self.fetch_metadata_token().await?).await
            }
        }
    }

    /// Requests the name of the instance's role from the metadata service, and then the credentials of that role.
    async fn role_credentials(&self) -> Result<Credentials, CredentialsError> {
        const ROLE_CREDENTIALS_PATH: &str = "/latest/meta-data/iam/security-credentials/";
        let token = self.fetch_metadata_token().await?;
        let roles = self.fetch_metadata(ROLE_CREDENTIALS_PATH, &token).await?;
        let unreadable = |path: &str| CredentialsError::MalformedResponse { path: path.to_owned() };
        let role =
            roles.lines().next().filter(|role| !role.is_empty()).ok_or_else(|| unreadable(ROLE_CREDENTIALS_PATH))?;
        let path = format!("{ROLE_CREDENTIALS_PATH}{role}");
        let text = self.fetch_metadata(&path, &token).await?;
        serde_json::from_str(&text).map_err(|_not_that_json| unreadable(&path))
    }

    /// Requests a token, which version 2 of the service requires. Only a PUT request gets one, so a program that can be tricked into
    /// fetching an address does not reveal credentials.
    async fn fetch_metadata_token(&self) -> Result<String, CredentialsError> {
        let header = ("x-aws-ec2-metadata-token-ttl-seconds".to_owned(), METADATA_TOKEN_TTL_SECONDS.to_owned());
        self.fetch("PUT", "/latest/api/token", header).await
    }

    async fn fetch_metadata(&self, path: &str, token: &str) -> Result<String, CredentialsError> {
        self.fetch("GET", path, ("x-aws-ec2-metadata-token".to_owned(), token.to_owned())).await
    }

    async fn fetch(
        &self,
        method: &'static str,
        path: &str,
        header: (String, String),
    ) -> Result<String, CredentialsError> {
        let service = self.0.metadata_endpoint.as_deref().unwrap_or(METADATA_SERVICE_URL);
        let url = format!("{}{path}", service.trim_end_matches('/'));
        let request = Request { method, url, headers: vec![header], body: Bytes::new() };
        let reply =
            tokio::time::timeout(METADATA_TIMEOUT, fetch::send(request, ServerTrust::System, BODY_BYTES_MAX)).await;
        let reply = reply.map_err(|_elapsed| CredentialsError::Timeout)?.map_err(CredentialsError::Http)?;
        if reply.status != 200 {
            return Err(CredentialsError::HttpStatus { path: path.to_owned(), status: reply.status });
        }
        let text = String::from_utf8(reply.body.to_vec());
        text.map_err(|_not_text| CredentialsError::MalformedResponse { path: path.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn environment(variables: &[(&str, &str)]) -> AwsEnvironment {
        let find = |name: &str| variables.iter().find(|(known, _)| *known == name);
        AwsEnvironment::read(|name| find(name).map(|(_, value)| (*value).to_owned()))
    }

    async fn load_credential_strings(environment: &AwsEnvironment) -> Result<[String; 3], CredentialsError> {
        let found = CredentialsProvider(environment).credentials().await?;
        Ok([found.access_key_id, found.secret_access_key, found.session_token.unwrap_or_default()])
    }

    /// Serves the parts of the metadata service that we use, and requires version 2 as a hardened instance does.
    async fn serve_mock_metadata(listener: TcpListener) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.windows(4).any(|window| window == b"\r\n\r\n") {
                let mut part = [0; 1024];
                let read = stream.read(&mut part).await.unwrap();
                head.extend_from_slice(&part[..read]);
            }
            let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
            let with_token = head.contains("x-aws-ec2-metadata-token: t0\r\n");
            let (status, body) = match head.lines().next().unwrap() {
                "put /latest/api/token http/1.1" if head.contains("x-aws-ec2-metadata-token-ttl-seconds: 60\r\n") => {
                    (200, "T0")
                }
                "get /latest/meta-data/iam/security-credentials/ http/1.1" if with_token => (200, "konsul-node\n"),
                "get /latest/meta-data/iam/security-credentials/konsul-node http/1.1" if with_token => (
                    200,
                    r#"{"Code":"Success","AccessKeyId":"A1","SecretAccessKey":"S1","Token":"T1","Expiration":"2030-01-01T00:00:00Z"}"#,
                ),
                "get /latest/meta-data/placement/region http/1.1" if with_token => (200, "eu-central-1"),
                _ => (401, "no"),
            };
            let response =
                format!("HTTP/1.1 {status} x\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn credentials_in_the_environment_take_precedence() {
        let set = [("AWS_ACCESS_KEY_ID", "A0"), ("AWS_SECRET_ACCESS_KEY", "S0"), ("AWS_SESSION_TOKEN", "T0")];
        assert_eq!(load_credential_strings(&environment(&set)).await.unwrap(), ["A0", "S0", "T0"]);
        let half = load_credential_strings(&environment(&set[..1])).await;
        assert!(matches!(half, Err(CredentialsError::IncompleteEnvironment)), "{half:?}");
    }

    #[tokio::test]
    async fn instance_role_credentials_are_fetched_with_imdsv2() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let service = tokio::spawn(serve_mock_metadata(listener));
        let environment = environment(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoint)]);
        assert_eq!(load_credential_strings(&environment).await.unwrap(), ["A1", "S1", "T1"]);
        assert_eq!(CredentialsProvider(&environment).region().await.unwrap(), "eu-central-1");
        service.abort();
    }

    #[tokio::test]
    async fn without_keys_and_metadata_the_error_names_the_remedy() {
        // The port is held, and refuses connections.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let endpoint = format!("http://{}", closed.local_addr().unwrap());
        let environment = environment(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoint)]);
        let error = load_credential_strings(&environment).await.unwrap_err();
        assert!(error.to_string().contains("AWS_ACCESS_KEY_ID"), "{error}");
    }

    #[test]
    fn secrets_are_not_shown() {
        let shown = format!("{:?}", environment(&[("AWS_SECRET_ACCESS_KEY", "hidden")]));
        assert!(!shown.contains("hidden"), "{shown}");
    }
}
