//! Selects hosts and services by the parameters `?tag=` and `?node-meta=` and the name in the path.

use crate::http::context::ApiRequest;
use crate::http::route::Param;
use crate::prepared_query::near::{ClientLocation, Order};
use konsul_state::{Instance, Node, Service};

pub(crate) const TAG: Param = Param::new("tag", "Only instances with this tag; if repeated, with all of them.");
pub(crate) const NODE_META: Param =
    Param::new("node-meta", "Only hosts with this metadata, as `key:value`; if repeated, with all of it.");
pub(crate) const NEAR: Param = Param::new(
    "near",
    "Sort instances on this host first, and the others in an order that differs between clients. `_agent` is the \
     answering host, `_ip` the one with the address of the client.",
);
pub(crate) const FILTER: Param = Param::new("filter", "Return only elements that match this expression.");

/// The tags and metadata that a service and its host must have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct CatalogSelector {
    tags: Vec<String>,
    node_meta: Vec<(String, String)>,
    /// The order that the client requests; `None`: by host name.
    pub(crate) near: Option<Order>,
}

/// Returns the location of the client, from which distances are measured.
pub(crate) fn client_location(request: &ApiRequest<'_>) -> ClientLocation {
    ClientLocation { agent_name: request.node_name.into(), ip: request.client.address() }
}

impl CatalogSelector {
    pub(crate) fn from_request(request: &ApiRequest<'_>) -> CatalogSelector {
        let meta = |text: String| match text.split_once(':') {
            Some((name, value)) => (name.to_owned(), value.to_owned()),
            None => (text, String::new()),
        };
        let near = request.query.all_texts("near").next().filter(|near| !near.is_empty());
        CatalogSelector {
            tags: request.query.all_texts("tag").collect(),
            node_meta: request.query.all_texts("node-meta").map(meta).collect(),
            near: near.map(|near| Order::stable(&near, client_location(request))),
        }
    }

    pub(crate) fn depends_on_hosts(&self) -> bool {
        !self.node_meta.is_empty()
    }

    pub(crate) fn matches_node(&self, node: &Node<'_>) -> bool {
        let meta = node.meta.as_deref().unwrap_or_default();
        self.node_meta.iter().all(|(name, value)| meta.contains(&(name, value)))
    }

    /// Returns whether both the host and the service match.
    pub(crate) fn matches(&self, instance: &Instance<'_>) -> bool {
        self.matches_node(&instance.node.value) && self.matches_service(&instance.service.value)
    }

    fn matches_service(&self, service: &Service<'_>) -> bool {
        let tags = service.tags.as_deref().unwrap_or_default();
        self.tags.iter().all(|wanted| tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_must_match_all_tags_and_metadata() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let choice = CatalogSelector {
            tags: texts(&["V1", "primary"]),
            node_meta: vec![("env".to_owned(), "prod".to_owned())],
            near: None,
        };
        let service = |tags: &[&'static str]| Service { tags: Some(tags.to_vec()), ..Service::default() };
        assert!(
            choice.matches_service(&service(&["primary", "v1", "x"])) && !choice.matches_service(&service(&["v1"]))
        );
        assert!(
            !choice.matches_service(&Service::default())
                && CatalogSelector::default().matches_service(&Service::default())
        );
        let node = |value| Node { meta: Some(vec![("a", "b"), ("env", value)]), ..Node::default() };
        assert!(
            choice.matches_node(&node("prod"))
                && !choice.matches_node(&node("Prod"))
                && !choice.matches_node(&Node::default())
        );
    }
}
