//! Prepared queries in the bodies of requests.

use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::protocol::error::ApiError;
use crate::http::protocol::query::{parse_nanos, quoted};
use crate::prepared_query::template::{self, PREFIX_MATCH_TYPE};
use konsul_api::prepared_query::{Failover, PreparedQuery, QueryDns, ServiceQuery, Template};
use uuid::Uuid;

/// Parses a query and checks that it can be stored.
pub(super) fn parse(text: &[u8]) -> Result<PreparedQuery, ApiError> {
    let query: PreparedQuery = object::parse_body(text)?;
    match validation_error(&query) {
        Some(why) => Err(ApiError::refused_with_500(why)),
        None => Ok(query),
    }
}

/// Returns the JSON that is stored in addition to the query's id and name.
pub(super) fn definition_json(query: &PreparedQuery) -> String {
    let stored = PreparedQuery { id: String::new(), create_index: 0, modify_index: 0, ..query.clone() };
    serde_json::to_string(&stored).expect("wire types have string keys only and no failing serializer")
}

pub(super) fn to_row<'a>(
    query: &'a PreparedQuery,
    id: [u8; 16],
    definition: &'a str,
) -> konsul_state::PreparedQuery<'a> {
    konsul_state::PreparedQuery { id, name: &query.name, is_template: !query.template.kind.is_empty(), definition }
}

fn validation_error(query: &PreparedQuery) -> Option<String> {
    let PreparedQuery { name, session, template, service, dns, .. } = query;
    let invalid = |why: &str| Some(format!("Invalid prepared query: {why}"));
    if !session.is_empty() {
        return invalid(
            "queries cannot be bound to a session; use a name, and delete the query when it is no longer needed",
        );
    }
    if name.is_empty() && template.kind.is_empty() {
        return invalid("it needs a name");
    }
    // A request for this name would return the query with this id.
    if name.parse::<Uuid>().is_ok() {
        return invalid(&format!("the name '{name}' looks like an id; choose another one"));
    }
    if service.service.is_empty() {
        return invalid("Must provide a Service name to query");
    }
    if service.connect {
        return invalid("Connect is not supported, because there is no service mesh; remove it");
    }
    let ttl = &dns.ttl;
    if !ttl.is_empty() {
        let Some(nanos) = parse_nanos(ttl.as_bytes()) else {
            return invalid(&format!("Bad DNS TTL '{ttl}': time: invalid duration {}", quoted(ttl.as_bytes())));
        };
        if nanos < 0 {
            return invalid(&format!("DNS TTL '{nanos}', must be >=0"));
        }
    }
    let compiled = match template.kind.as_str() {
        "" => Ok(()),
        PREFIX_MATCH_TYPE => template::check_renderable(query),
        other => Err(format!("Bad Template.Type '{other}'")),
    };
    compiled.err().map(|why| format!("failed compiling template: {why}"))
}

impl Object<'_> for PreparedQuery {
    const GO_NAME: &'static str = "PreparedQuery";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.id, "The id of the query that is updated.");
        list.field("Name", &mut self.name, "Clients can use the name instead of the id.");
        list.field("Session", &mut self.session, "Not supported; leave it out.");
        list.field("Token", &mut self.token, "Its permissions apply. Default: those of the client.");
        list.field("Template", &mut self.template, "Lets the query answer for other names as well.");
        list.field("Service", &mut self.service, "The service and the filters for its instances.");
        list.field("DNS", &mut self.dns, "Settings for answers by DNS.");
        list.ignored_fields::<u64>(&["CreateIndex", "ModifyIndex"]);
        list.require(&["Service"]);
    }
}

impl Object<'_> for Template {
    const GO_NAME: &'static str = "Template";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Type", &mut self.kind, "`name_prefix_match`: answer for every name that begins with the query's.");
        list.field("Regexp", &mut self.regexp, "Matched against the name. Its groups replace `${match(N)}`.");
        list.field("RemoveEmptyTags", &mut self.remove_empty_tags, "Remove tags that became empty.");
    }
}

impl Object<'_> for ServiceQuery {
    const GO_NAME: &'static str = "Service";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Service", &mut self.service, "The name of the service.");
        list.field("Failover", &mut self.failover, "Linked datacenters to ask if no instance is found.");
        list.field("OnlyPassing", &mut self.only_passing, "Exclude instances with warnings.");
        list.field("IgnoreCheckIDs", &mut self.ignore_check_ids, "The ids of checks that are ignored.");
        let about = "Instances on this host come first. `_agent`: the answering host; `_ip`: the host of the client.";
        list.field("Near", &mut self.near, about);
        list.field("Tags", &mut self.tags, "Tags that an instance must have, or with `!` must not have.");
        list.field("NodeMeta", &mut self.node_meta, "Metadata that the instance's host must have.");
        list.field("ServiceMeta", &mut self.service_meta, "Metadata that the instance must have.");
        list.field("Connect", &mut self.connect, "Not supported; leave it out.");
        list.unsupported_fields(&["SamenessGroup", "Namespace", "Partition", "Peer"]);
        list.require(&["Service"]);
    }
}

impl Object<'_> for Failover {
    const GO_NAME: &'static str = "Failover";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("NearestN", &mut self.nearest_n, "The number of nearest datacenters to ask.");
        list.field("Datacenters", &mut self.datacenters, "The datacenters to ask.");
        list.unsupported_fields(&["Targets", "SamenessGroup"]);
    }
}

impl Object<'_> for QueryDns {
    const GO_NAME: &'static str = "DNS";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("TTL", &mut self.ttl, "The time for which a resolver may cache the answers.");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_prepared_query_is_refused_with_consuls_error_message() {
        let table = [
            (r#"{"Name":"x"}"#, "Invalid prepared query: Must provide a Service name to query"),
            (
                r#"{"Name":"y","Service":{"Service":"web"},"Bogus":1}"#,
                "Request decode failed: json: unknown field \"Bogus\"",
            ),
            (
                r#"{"Name":"y","Service":{"Service":"web"},"DNS":{"TTL":"abc"}}"#,
                "Invalid prepared query: Bad DNS TTL 'abc': time: invalid duration \"abc\"",
            ),
            (
                r#"{"Name":"y","Service":{"Service":"web"},"DNS":{"TTL":"-1s"}}"#,
                "Invalid prepared query: DNS TTL '-1000000000', must be >=0",
            ),
            (
                r#"{"Name":"t","Template":{"Type":"bogus"},"Service":{"Service":"web"}}"#,
                "failed compiling template: Bad Template.Type 'bogus'",
            ),
            (r#"{"Service":{"Service":"web"}}"#, "Invalid prepared query: it needs a name"),
        ];
        for (text, expected) in table {
            assert_eq!(parse(text.as_bytes()).unwrap_err().to_string(), expected, "{text}");
        }
    }

    #[test]
    fn prepared_query_fields_are_parsed_case_insensitively_and_stored() {
        let text = r#"{"name":"q","token":"secret","template":{"type":"name_prefix_match"},"dns":{"ttl":"5s"},
            "service":{"service":"web","onlypassing":true,"tags":["a"],"failover":{"Targets":null},"Partition":""}}"#;
        let query = parse(text.as_bytes()).unwrap();
        assert!(query.service.only_passing && query.token == "secret" && query.dns.ttl == "5s");
        let definition = definition_json(&query);
        assert_eq!(serde_json::from_str::<PreparedQuery>(&definition).unwrap(), query);
        assert!(to_row(&query, [1; 16], &definition).is_template);
    }
}
