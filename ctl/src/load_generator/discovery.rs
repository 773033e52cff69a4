//! Loads on services and sessions: `bench health`, `bench status`, `bench sessions`.
//!
//! They register their own hosts in the catalog, with instances of one service, and remove them at the end.

use super::{
    data::{Dataset, Failure, Random},
    link::Link,
    wire::put,
};
use anyhow::bail;

/// The service instances of a run: one on each host.
#[derive(Debug, Clone)]
pub(crate) struct BenchService {
    /// The name of the service, and the prefix of the names of the hosts.
    pub(crate) name: String,
    pub(crate) instances: u64,
}

impl BenchService {
    /// Derives the name from the key prefix: `bench/` becomes the service `bench`.
    pub(crate) fn of(data: &Dataset) -> Self {
        let name: String = data.prefix.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect();
        let name = name.trim_matches('-').to_owned();
        Self { name: if name.is_empty() { "bench".to_owned() } else { name }, instances: data.keys }
    }

    /// Returns whether the service already exists. The benchmark must not change such a service.
    pub(crate) async fn exists(&self, link: &mut Link) -> anyhow::Result<bool> {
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

    pub(crate) async fn register(&self, link: &mut Link) -> anyhow::Result<()> {
        let name = &self.name;
        for n in 0..self.instances {
            let body = format!(
                "{{\"Node\":\"{name}-{n:05}\",\"Address\":\"192.0.2.1\",\"Service\":{{\"ID\":\"{name}\",\"Service\":\"{name}\",\
                 \"Tags\":[\"v1\",\"primary\"],\"Port\":8080}},\"Check\":{check}}}",
                check = self.check("passing")
            );
            self.write_catalog(link, "register", &body).await?;
        }
        Ok(())
    }

    pub(crate) async fn remove(&self, link: &mut Link) -> anyhow::Result<()> {
        for n in 0..self.instances {
            self.write_catalog(link, "deregister", &format!("{{\"Node\":\"{}-{n:05}\"}}", self.name)).await?;
        }
        Ok(())
    }

    async fn write_catalog(&self, link: &mut Link, what: &str, body: &str) -> anyhow::Result<()> {
        let (status, text) = link.send_with_retry(&put(&format!("/v1/catalog/{what}"), body.as_bytes())).await?;
        if status == 200 { Ok(()) } else { bail!("{what} {}: status {status}: {text}", self.name) }
    }

    /// Returns a request that changes the first instance: the output of its check is new each time.
    pub(crate) fn change_request(&self, random: &mut Random) -> Vec<u8> {
        let name = &self.name;
        let check = format!(
            "{{\"CheckID\":\"{name}\",\"Name\":\"{name}\",\"ServiceID\":\"{name}\",\"Status\":\"passing\",\"Output\":\"{:x}\"}}",
            random.next()
        );
        let body = format!("{{\"Node\":\"{name}-00000\",\"SkipNodeUpdate\":true,\"Check\":{check}}}");
        put("/v1/catalog/register", body.as_bytes())
    }

    /// Returns a request that reports the status of the check of one instance.
    pub(crate) fn status_request(&self, n: u64, status: &str) -> Vec<u8> {
        let (name, check) = (&self.name, self.check(status));
        let body = format!("{{\"Node\":\"{name}-{n:05}\",\"SkipNodeUpdate\":true,\"Check\":{check}}}");
        put("/v1/catalog/register", body.as_bytes())
    }

    fn check(&self, status: &str) -> String {
        let name = &self.name;
        format!("{{\"CheckID\":\"{name}\",\"Name\":\"{name}\",\"ServiceID\":\"{name}\",\"Status\":\"{status}\"}}")
    }
}

/// Creates a session, renews it, and ends it.
pub(crate) async fn session(link: &mut Link) -> Result<(), Failure> {
    let create = put("/v1/session/create", b"{\"NodeChecks\":[],\"LockDelay\":\"0s\",\"TTL\":\"30s\"}");
    let created = send_ok(link, &create).await?;
    let Some(id) = id_of(&created) else { return Err(Failure::Refused) };
    for what in ["renew", "destroy"] {
        send_ok(link, &put(&format!("/v1/session/{what}/{id}"), b"")).await?;
    }
    Ok(())
}

/// Sends a request, and returns the beginning of a successful response.
pub(crate) async fn send_ok(link: &mut Link, request: &[u8]) -> Result<Vec<u8>, Failure> {
    let reply = link.exchange(request).await?;
    // Only small responses are parsed, and they fit into 256 bytes. The content of larger ones is not needed.
    let kept = reply.body.get(..reply.body.len().min(256)).unwrap_or_default().to_vec();
    if reply.status == 200 { Ok(kept) } else { Err(Failure::Status(reply.status)) }
}

/// Returns the id in `{"ID":"…"}`.
fn id_of(body: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(body).ok()?;
    let (_, rest) = text.split_once("\"ID\"")?;
    rest.split('"').nth(1)
}

#[cfg(test)]
mod tests {
    use super::id_of;

    #[test]
    fn the_session_id_is_parsed_from_the_response() {
        assert_eq!(id_of(b"{\"ID\":\"adf4238a\"}"), Some("adf4238a"));
        assert_eq!(id_of(b"{ \"ID\": \"x\" }\n"), Some("x"));
        assert_eq!(id_of(b"null"), None);
    }
}
