//! A request to a linked datacenter gets only what both its token and the policy of the link allow, on every route.

use super::{Ids, SECRET, sample};
use crate::support::datacenters::{Datacenter, create_token, hosts, ignores_datacenter, ok};
use crate::support::{Node, Options, Reply, konsulctl, send_as};
use konsul_api::link::{DEFAULT_LINK_POLICY, LinkState};
use konsuld::http::{Method, ROUTES, Route};
use serde_json::json;

const READ_KEYS: &str = r#"key_prefix "" { policy = "read" }"#;
const WRITE_KEYS: &str = r#"key_prefix "" { policy = "write" }"#;
/// Also what no link carries.
const OTHER_RULES: &str = r#"node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }
    session_prefix "" { policy = "write" } query_prefix "" { policy = "write" } event_prefix "" { policy = "write" }
    operator = "write" acl = "write""#;

/// The routes that cross a link and return data of the other datacenter. All others that name it are refused.
const CATALOG_READS: [&str; 12] = [
    "/v1/catalog/nodes",
    "/v1/catalog/services",
    "/v1/catalog/service/{service}",
    "/v1/catalog/node/{node}",
    "/v1/catalog/node-services/{node}",
    "/v1/health/node/{node}",
    "/v1/health/checks/{service}",
    "/v1/health/service/{service}",
    "/v1/health/state/{state}",
    "/v1/cluster/services",
    "/v1/cluster/nodes",
    "/v1/prometheus/targets",
];
const KEY_ROUTES: [&str; 3] = ["/v1/kv/{key}", "/v1/txn", "/v1/batch"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Keys {
    Hidden,
    Read,
    Write,
}

#[derive(Debug, Clone, Copy)]
struct Allowed {
    catalog: bool,
    keys: Keys,
}

const NOTHING: Allowed = Allowed { catalog: false, keys: Keys::Hidden };
const EVERYTHING: Allowed = Allowed { catalog: true, keys: Keys::Write };

/// Returns the tokens of a datacenter with enforced access control, and what each may do in dc2.
fn tokens(server: &Node, root: &str, root_of_dc2: &str) -> Vec<(String, Allowed)> {
    let create = |policy, token| create_token(server, root, policy, token).1;
    let all_rules = format!("{WRITE_KEYS} {OTHER_RULES}");
    vec![
        (String::new(), NOTHING),
        (root_of_dc2.to_owned(), NOTHING),
        (root.to_owned(), EVERYTHING),
        (create(json!({ "Rules": all_rules }), json!({})), EVERYTHING),
        (create(json!({ "Rules": all_rules }), json!({ "Local": true })), NOTHING),
        (create(json!({ "Rules": all_rules, "Datacenters": ["dc1"] }), json!({})), NOTHING),
        (
            create(json!({ "Rules": READ_KEYS, "Datacenters": ["dc2"] }), json!({})),
            Allowed { keys: Keys::Read, ..NOTHING },
        ),
        (create(json!({ "Rules": OTHER_RULES }), json!({})), Allowed { catalog: true, ..NOTHING }),
    ]
}

struct Sites<'c> {
    dc1: Datacenter<'c>,
    dc2: Datacenter<'c>,
}

impl Sites<'_> {
    fn try_all_policies(&self, tokens: &[(String, Allowed)]) {
        let policies = [
            (DEFAULT_LINK_POLICY.to_owned(), Allowed { catalog: true, ..NOTHING }),
            (READ_KEYS.to_owned(), Allowed { keys: Keys::Read, ..NOTHING }),
            (format!("{DEFAULT_LINK_POLICY}{WRITE_KEYS}"), EVERYTHING),
        ];
        let (unrestricted, _) = tokens.iter().find(|(_, allowed)| allowed.keys == Keys::Write).unwrap();
        for (policy, of_link) in policies {
            self.dc2.set_link_policy("dc1", &policy);
            let list = send_as(self.dc1.server(), unrestricted, "GET /v1/kv/hush/?recurse&dc=dc2", "");
            assert_eq!(list.status == 403, of_link.keys == Keys::Hidden, "a list that the link does not share: {list}");
            for (number, (token, of_token)) in tokens.iter().enumerate() {
                let allowed =
                    Allowed { catalog: of_link.catalog && of_token.catalog, keys: of_link.keys.min(of_token.keys) };
                let case = format!("token {number} of {}, link {of_link:?}", tokens.len());
                self.dc1.hosts().iter().for_each(|host| self.try_all_routes(host, token, allowed, &case));
            }
        }
    }

    fn try_all_routes(&self, host: &Node, token: &str, allowed: Allowed, case: &str) {
        let id = "5e55104e-0000-4000-8000-000000000000".to_owned();
        let ids = Ids { session: id.clone(), query: id.clone(), accessor: id };
        let send = |route: &Route| -> (String, Reply) {
            let (line, body) = sample(route, &ids);
            let line = format!("{line}{}dc=dc2", if line.contains('?') { '&' } else { '?' });
            (format!("{case}: {line} at {}", host.name), send_as(host, token, &line, &body))
        };
        let writes_keys = |route: &&Route| route.method != Method::Get && KEY_ROUTES.contains(&route.template());
        self.dc2.run("kv put hush/a value-hush");
        for route in ROUTES.iter().filter(|route| !ignores_datacenter(route) && !writes_keys(route)) {
            let (request, reply) = send(route);
            let shows_data = reply.status == 200 && reply.text().contains(SECRET);
            match route.template() {
                "/v1/kv/{key}" => assert_eq!(shows_data, allowed.keys >= Keys::Read, "{request}: {reply}"),
                path if CATALOG_READS.contains(&path) => assert_eq!(shows_data, allowed.catalog, "{request}: {reply}"),
                _ => {
                    assert!(
                        [403, 409].contains(&reply.status) || reply.text().contains("No path to datacenter"),
                        "{request}: {reply}"
                    )
                }
            }
        }
        for route in ROUTES.iter().filter(writes_keys) {
            let (request, reply) = send(route);
            assert_eq!(reply.status == 200, allowed.keys == Keys::Write, "{request}: {reply}");
        }
        // Of the operations of transactions, only those on keys cross.
        let register = json!([{ "Node": { "Verb": "set", "Node": { "Node": "new", "Address": "10.9.9.8" } } }]);
        assert_ne!(send_as(host, token, "PUT /v1/txn?dc=dc2", &register.to_string()).status, 200, "{case}");
        assert_eq!(self.dc1.run("kv list"), "", "{case}");
        assert!(allowed.keys == Keys::Write || self.dc2.run("kv get hush/a") == "value-hush", "{case}");
    }
}

#[test]
fn no_route_gives_a_linked_datacenter_more_than_its_token_and_the_link_allow() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[2]));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..2], None);
    dc1.link_to(&dc2);
    let instance = json!({ "Node": "host-hush", "Address": "10.9.9.9", "Service": { "Service": "web-hush" },
        "Check": { "Name": "check-hush", "ServiceID": "web-hush", "Status": "passing" } });
    ok(&send_as(dc2.server(), "", "PUT /v1/catalog/register", &instance.to_string()));
    let sites = Sites { dc1, dc2 };
    let unchecked = [(String::new(), EVERYTHING), ("unknown".to_owned(), EVERYTHING)];

    sites.try_all_policies(&unchecked);
    let root_of_dc2 = sites.dc2.enable_acl("--anonymous none");
    sites.try_all_policies(&unchecked);
    let root = sites.dc1.enable_acl("--anonymous none");
    let tokens = tokens(sites.dc1.server(), &root, &root_of_dc2);
    sites.try_all_policies(&tokens);
    konsulctl::run_ok(sites.dc2.server(), "acl disable");
    sites.try_all_policies(&tokens);

    sites.dc1.wait_link("dc2", Some(LinkState::Up));
    let log = sites.dc2.server().log_text();
    assert!(!log.contains(&root), "dc2 has seen a secret of dc1");
}
