//! Datacenters on the hosts of one `Cluster`, and links between them.

use super::agents::{addresses, join, token_of};
use super::cluster::Formation;
use super::wait::ensure;
use super::{Cluster, Node, Options, Reply, konsulctl, send_as, wait_until};
use konsul_api::link::{DEFAULT_LINK_POLICY, LinkInfo, LinkState};
use konsuld::http::Route;
use serde_json::{Value, json};

/// The keys that [`Datacenter::link_to`] lets a link write.
pub(crate) const SHARED_KEYS_RULE: &str = r#"key_prefix "shared/" { policy = "write" }"#;

/// Prepares hosts that are in no cluster yet, and have a port for DNS.
pub(crate) fn hosts(options: Options) -> Cluster {
    let cluster = Cluster::prepare(Options { formation: Formation::Custom("form = \"init\"\n".to_owned()), ..options });
    for host in &cluster.nodes {
        host.replace_in_config("[http]\n", &format!("[dns]\nlisten = [\"{}:8600\"]\n[http]\n", host.http.ip()));
    }
    cluster
}

pub(crate) fn start_in(host: &Node, datacenter: &str) {
    host.replace_in_config("[http]\n", &format!("[http]\ndatacenter = \"{datacenter}\"\n"));
    host.start();
    host.wait_joinable();
}

#[derive(Clone)]
pub(crate) struct Datacenter<'c> {
    pub(crate) name: &'static str,
    pub(crate) servers: Vec<&'c Node>,
    pub(crate) agent: Option<&'c Node>,
}

impl<'c> Datacenter<'c> {
    pub(crate) fn form(name: &'static str, servers: &'c [Node], agent: Option<&'c Node>) -> Datacenter<'c> {
        servers.iter().for_each(|server| start_in(server, name));
        konsulctl::form_and_join(servers);
        agent.iter().for_each(|agent| join(agent, &token_of(&servers[0])));
        Datacenter { name, servers: servers.iter().collect(), agent }
    }

    /// Returns a server that runs.
    pub(crate) fn server(&self) -> &'c Node {
        self.servers.iter().find(|server| server.is_running()).unwrap()
    }

    /// Returns all hosts that run.
    pub(crate) fn hosts(&self) -> Vec<&'c Node> {
        self.servers.iter().copied().chain(self.agent).filter(|host| host.is_running()).collect()
    }

    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        konsulctl::run_ok(self.server(), line)
    }

    /// Enables access control, and returns a management token.
    pub(crate) fn enable_acl(&self, options: &str) -> String {
        konsulctl::enable_acl(self.server(), options)
    }

    pub(crate) fn link_token(&self) -> String {
        self.run("cluster generate-token --role datacenter")
    }

    /// Creates a link with the default policy and [`SHARED_KEYS_RULE`].
    pub(crate) fn link_to(&self, other: &Datacenter<'_>) {
        self.run(&format!("cluster link {}", other.link_token()));
        other.set_link_policy(self.name, &format!("{DEFAULT_LINK_POLICY}{SHARED_KEYS_RULE}"));
        self.wait_link(other.name, Some(LinkState::Up));
    }

    pub(crate) fn set_link_policy(&self, from: &str, policy: &str) {
        let file = self.server().config.with_extension("hcl");
        std::fs::write(&file, policy).unwrap();
        self.run(&format!("cluster link-policy {from} --set {}", file.display()));
    }

    /// Returns the links as a server knows them, also without a leader.
    pub(crate) fn links(&self) -> Vec<LinkInfo> {
        serde_json::from_str(&self.run("cluster links --json")).unwrap()
    }

    /// Waits until all running servers report this state of their link. `None`: there is no link.
    pub(crate) fn wait_link(&self, to: &str, expected: Option<LinkState>) {
        wait_until(&format!("the link from {} to {to} is {expected:?}", self.name), || {
            let link = self.links().into_iter().find(|link| link.datacenter == to).and_then(|link| link.outgoing);
            let state_at = |name: &str| Some(link.as_ref()?.servers.iter().find(|it| it.server == name)?.state);
            let mut running = self.servers.iter().filter(|server| server.is_running());
            ensure(running.all(|server| state_at(&server.name) == expected), format!("{link:?}"))
        });
    }

    /// Registers an instance, whose host has the name of the service.
    pub(crate) fn register(&self, service: &str, address: &str, status: &str) {
        let check = json!({ "CheckID": "c", "Name": "c", "ServiceID": service, "Status": status });
        let body = json!({ "Node": service, "Address": address, "Service": { "Service": service, "Port": 80 }, "Check": check });
        ok(&send_as(self.server(), "", "PUT /v1/catalog/register", &body.to_string()));
    }

    /// Creates a prepared query with the name of the service.
    pub(crate) fn create_query(&self, service: &str, failover: &Value) {
        let body = json!({ "Name": service, "Service": { "Service": service, "Failover": failover } });
        ok(&send_as(self.server(), "", "POST /v1/query", &body.to_string()));
    }
}

pub(crate) fn wait_addresses(host: &Node, name: &str, expected: &[&str]) {
    wait_until(&format!("{} answers {name} with {expected:?}", host.name), || {
        let found = addresses(host, name)?;
        ensure(found == expected, format!("{found:?}"))
    });
}

/// Returns the JSON of a successful response.
#[track_caller]
pub(crate) fn ok(reply: &Reply) -> Value {
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

/// Creates a token with one policy, and returns its accessor and its secret. `policy` and `token`: their fields.
pub(crate) fn create_token(server: &Node, root: &str, mut policy: Value, mut token: Value) -> (String, String) {
    policy["Name"] = format!("p-{}", uuid::Uuid::new_v4()).into();
    ok(&send_as(server, root, "PUT /v1/acl/policy", &policy.to_string()));
    token["Policies"] = json!([{ "Name": policy["Name"] }]);
    let created = ok(&send_as(server, root, "PUT /v1/acl/token", &token.to_string()));
    ["AccessorID", "SecretID"].map(|field| created[field].as_str().unwrap().to_owned()).into()
}

/// Returns whether a route concerns only the answering host, lists the datacenters, or serves Konsul's own processes. Consul's clients send
/// `dc` to all routes, and Consul ignores it on these.
pub(crate) fn ignores_datacenter(route: &Route) -> bool {
    let path = route.template();
    !path.starts_with("/v1/")
        || ["/v1/openapi.json", "/v1/catalog/datacenters", "/v1/coordinate/datacenters"].contains(&path)
        || ["/v1/agent/", "/v1/internal/agent/", "/v1/internal/migration/"]
            .iter()
            .any(|family| path.starts_with(family))
}
