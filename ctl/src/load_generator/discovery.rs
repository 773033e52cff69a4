//! Loads on services and sessions: `bench health`, `bench status`, `bench sessions`.
//!
//! They register their own hosts in the catalog, with instances of one service, and remove them at the end.

use super::{
    data::{Dataset, OperationFailure, Random},
    failover_connection::FailoverConnection,
    wire::put_request,
};
use anyhow::bail;

/// The service instances of a run: one on each host.
#[derive(Debug, Clone)]
pub(crate) struct BenchService {
    /// The name of the service, and the prefix of the names of the hosts.
    pub(crate) name: String,
    pub(crate) instance_count: u64,
}

impl BenchService {
    /// Derives the name from the key prefix: `bench/` becomes the service `bench`.
    pub(crate) fn for_dataset(data: &Dataset) -> Self {
        let name: String = data.prefix.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
        let name = name.trim_matches('-').to_owned();
        Self { name: if name.is_empty() { "bench".to_owned() } else { name }, instance_count: data.key_count }
    }

    /// Returns whether the service already exists. The benchmark must not change such a service.
    pub(crate) async fn exists(&self, link: &mut FailoverConnection) -> anyhow::Result<bool> {
        let request = format!("GET /v1/catalog/service/{} HTTP/1.1\r\nHost: konsul\r\n\r\n", self.name);
        let reply = link.exchange(request.as_bytes()).await?;
        if reply.status != 200 {
            bail!(
                "read the service {}: status {}: {}",
                self.name,
                reply.status,
                String::from_utf8_lossy(reply.body).trim()
            );
        }
        Ok(!matches!(reply.body.trim_ascii(), b"[]" | b"null"))
    }

    pub(crate) async fn register(&self, link: &mut FailoverConnection) -> anyhow::Result<()> {
        let name = &self.name;
        for n in 0..self.instance_count {
            let body = format!(
                "{{\"Node\":\"{name}-{n:05}\",\"Address\":\"192.0.2.1\",\"Service\":{{\"ID\":\"{name}\",\"Service\":\"{name}\",\
                 \"Tags\":[\"v1\",\"primary\"],\"Port\":8080}},\"Check\":{check}}}",
                check = self.health_check_json("passing")
            );
            self.write_catalog(link, "register", &body).await?;
        }
        Ok(())
    }

    pub(crate) async fn remove(&self, link: &mut FailoverConnection) -> anyhow::Result<()> {
        for n in 0..self.instance_count {
            self.write_catalog(link, "deregister", &format!("{{\"Node\":\"{}-{n:05}\"}}", self.name)).await?;
        }
        Ok(())
    }

    async fn write_catalog(&self, link: &mut FailoverConnection, what: &str, body: &str) -> anyhow::Result<()> {
        let (status, text) =
            link.send_with_retry(&put_request(&format!("/v1/catalog/{what}"), body.as_bytes())).await?;
        if status == 200 { Ok(()) } else { bail!("{what} {}: status {status}: {text}", self.name) }
    }

    /// Returns a request that changes the first instance: the output of its check is new each time.
    pub(crate) fn set_check_output_request(&self, random: &mut Random) -> Vec<u8> {
        let name = &self.name;
        let check = format!(
            "{{\"CheckID\":\"{name}\",\"Name\":\"{name}\",\"ServiceID\":\"{name}\",\"Status\":\"passing\",\"Output\":\"{:x}\"}}",
            random.next()
        );
        let body = format!("{{\"Node\":\"{name}-00000\",\"SkipNodeUpdate\":true,\"Check\":{check}}}");
        put_request("/v1/catalog/register", body.as_bytes())
    }

    /// Returns a request that reports the status of the check of one instance.
    pub(crate) fn set_status_request(&self, n: u64, status: &str) -> Vec<u8> {
        let name = &self.name;
        let check = self.health_check_json(status);
        let body = format!("{{\"Node\":\"{name}-{n:05}\",\"SkipNodeUpdate\":true,\"Check\":{check}}}");
        put_request("/v1/catalog/register", body.as_bytes())
    }

    fn health_check_json(&self, status: &str) -> String {
        let name = &self.name;
        format!("{{\"CheckID\":\"{name}\",\"Name\":\"{name}\",\"ServiceID\":\"{name}\",\"Status\":\"{status}\"}}")
    }
}

/// Creates a session, renews it, and ends it.
pub(crate) async fn run_session_lifecycle(link: &mut FailoverConnection) -> Result<(), OperationFailure> {
    let create = put_request("/v1/session/create", b"{\"NodeChecks\":[],\"LockDelay\":\"0s\",\"TTL\":\"30s\"}");
    let created = send_expecting_ok(link, &create).await?;
    let Some(id) = parse_session_id(&created) else { return Err(OperationFailure::WriteRefused) };
    for what in ["renew", "destroy"] {
        send_expecting_ok(link, &put_request(&format!("/v1/session/{what}/{id}"), b"")).await?;
    }
    Ok(())
}

/// Sends a request, and returns the beginning of a successful response.
pub(crate) async fn send_expecting_ok(
    link: &mut FailoverConnection,
    request: &[u8],
) -> Result<Vec<u8>, OperationFailure> {
    let reply = link.exchange(request).await?;
    // Only small responses are parsed, and they fit into 256 bytes. The content of larger ones is not needed.
    let kept = reply.body.get(..reply.body.len().min(256)).unwrap_or_default().to_vec();
    if reply.status == 200 { Ok(kept) } else { Err(OperationFailure::Status(reply.status)) }
}

/// Returns the id in `{"ID":"…"}`.
fn parse_session_id(body: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(body).ok()?;
    let (_, rest) = text.split_once("\"ID\"")?;
    rest.split('"').nth(1)
}

#[cfg(test)]
mod tests {
    use super::parse_session_id;

    #[test]
    fn the_session_id_is_parsed_from_the_response() {
        assert_eq!(parse_session_id(b"{\"ID\":\"adf4238a\"}"), Some("adf4238a"));
        assert_eq!(parse_session_id(b"{ \"ID\": \"x\" }\n"), Some("x"));
        assert_eq!(parse_session_id(b"null"), None);
    }
}
