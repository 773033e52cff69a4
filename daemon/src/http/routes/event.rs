//! `/v1/event/*`: fires and lists user events.
//!
//! Consul spreads events by gossip, without an order, and needs no leader. In Konsul, events are in the log: every node has them in
//! the same order, and firing an event needs a leader.

use crate::acl::AclGuard;
use crate::go_format::regexp::{Compiler, RegexpError};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use konsul_replication::watch::Topic;
use konsul_state::{Event, Index, Level, Resource, StateError, View, WatchKind};
use regex::Regex;
use std::borrow::Cow;
use std::sync::Arc;
use uuid::Uuid;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::write(Method::Put, "/v1/event/fire/{name}", "Fire an event")
        .permission(RequiredPermission::Write(Resource::Event))
        .params(&[NAME_IN_PATH, NODE_FILTER, SERVICE_FILTER, TAG_FILTER, DC, PRETTY])
        .body(RequestBody::Bytes { description: "The payload, up to 4096 bytes." })
        .handler(Handler::OnMember(|context, request, body| Box::pin(fire(context, request, body)))),
    RouteBuilder::get("/v1/event/list", "List the newest 256 events")
        .permission(RequiredPermission::Read(Resource::Event))
        .read_params(ReadParamSupport::Blocking)
        .params(&[NAME_FILTER, DC, PRETTY])
        .handler(Handler::StateQuery(|request| Ok(Arc::new(EventListQuery::from_request(request))))),
];

const NAME_IN_PATH: Param = Param::new("name", "Name of the event.");
const NAME_FILTER: Param = Param::new("name", "Only events with this name.");
const NODE_FILTER: Param = Param::new("node", "Only for hosts whose names match this regular expression.");
const SERVICE_FILTER: Param = Param::new("service", "Only for hosts with a service whose name matches.");
const TAG_FILTER: Param = Param::new("tag", "Only for hosts where such a service has a matching tag.");

/// Events carry short messages, not data.
const PAYLOAD_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 4096, error_advice: "Write larger data to a key, and send the name of the key." };

async fn fire(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let name = request.name_in_path("Missing name")?;
    let node = request.query.text("node");
    let service = request.query.text("service");
    let tag = request.query.text("tag");
    check_filters(&node, &service, &tag)?;
    let payload = upload::read(body, PAYLOAD_LIMIT).await?;
    let event = Event {
        random_id_prefix: random_bytes(),
        name: &name,
        payload: &payload,
        node_filter: &node,
        service_filter: &service,
        tag_filter: &tag,
    };
    let may_fire =
        |guard: &AclGuard, _: &View| Ok(guard.require(Resource::Event, event.name.as_bytes(), Level::Write)?);
    let fired = context.client_proposer(request).propose(&event, may_fire).await?;
    Ok(request.respond_json(&konsul_api::event::Event { l_time: 0, ..to_api(&event, fired.index) }))
}

fn random_bytes() -> [u8; 8] {
    let mut salt = [0; 8];
    salt.copy_from_slice(&Uuid::new_v4().as_bytes()[..8]);
    salt
}

fn check_filters(node: &str, service: &str, tag: &str) -> Result<(), ApiError> {
    if !tag.is_empty() && service.is_empty() {
        return Err(ApiError::refused_with_500("Cannot provide tag filter without service filter"));
    }
    for (what, filter) in [("node", node), ("service", service), ("tag", tag)] {
        if let Err(error) = compile_filter(filter) {
            return Err(ApiError::refused_with_500(format!("Invalid {what} filter: {error}")));
        }
    }
    Ok(())
}

/// The size limit of a compiled expression.
const COMPILED_REGEX_BYTES_MAX: usize = 256 << 10;

/// The newest events that are addressed to a host.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct EventListQuery {
    /// Only events with this name.
    name: Option<String>,
    host: String,
    pretty: bool,
}

impl EventListQuery {
    fn from_request(request: &ApiRequest<'_>) -> EventListQuery {
        let name = request.query.non_empty("name").map(String::from_utf8_lossy);
        EventListQuery {
            name: name.map(Cow::into_owned),
            host: request.node_name.to_owned(),
            pretty: request.wants_pretty(),
        }
    }

    /// The index is that of the newest event in the list.
    fn read(&self, view: &View, guard: &AclGuard, seen: u64, limits: &LiveLimits) -> Result<ReadResult, ApiError> {
        let mut newest = Index::new(1);
        let mut events = Vec::new();
        for row in view.events()? {
            if guard.may_see_event(row.value.name) && self.includes(&row.value, view)? {
                newest = row.create_index;
                events.push(to_api(&row.value, row.create_index));
            }
        }
        ReadResult::encode_if_newer(newest, seen, || QueryResponse::serialized(&events, self.pretty, limits))
    }

    /// Returns whether the event has the requested name and is addressed to this host. The node filter has to match the host. If there is a
    /// service filter, one service of the host has to match both it and the tag filter.
    fn includes(&self, event: &Event<'_>, view: &View) -> Result<bool, StateError> {
        let has_requested_name = self.name.as_ref().is_none_or(|name| name == event.name);
        let is_candidate = has_requested_name && matches(event.node_filter, &self.host);
        if !is_candidate {
            return Ok(false);
        }
        if event.service_filter.is_empty() {
            return Ok(true);
        }
        // Compiled once per event, because a host may have many services.
        let Ok(service_regex) = compile_filter(event.service_filter) else { return Ok(false) };
        let Ok(tag_regex) = compile_filter(event.tag_filter) else { return Ok(false) };
        let has_tag = |tags: Option<Vec<&str>>| {
            event.tag_filter.is_empty() || tags.into_iter().flatten().any(|tag| tag_regex.is_match(tag))
        };
        let mut services = view.services_of_node(&self.host)?.into_iter().map(|row| row.value);
        Ok(services.any(|service| service_regex.is_match(service.name) && has_tag(service.tags)))
    }
}

impl Query for EventListQuery {
    fn topics(&self) -> Vec<Topic> {
        vec![match &self.name {
            Some(name) => Topic::key(WatchKind::Events, name.to_ascii_lowercase().as_bytes()),
            None => Topic::prefix(WatchKind::Events, b""),
        }]
    }

    fn reports_last_contact(&self) -> bool {
        false
    }

    /// The filters of 256 events can take seconds to compile, so a thread that serves requests compiles none.
    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        let has_filter = |event: &Event<'_>| !event.node_filter.is_empty() || !event.service_filter.is_empty();
        if view.events()?.iter().any(|row| has_filter(&row.value)) {
            return Ok(None);
        }
        self.read(view, guard, seen, limits).map(Some)
    }

    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        self.read(view, guard, 0, limits).map(LargeRead::Complete)
    }
}

fn to_api(event: &Event<'_>, index: Index) -> konsul_api::event::Event {
    konsul_api::event::Event {
        id: Uuid::from_bytes(event.id(index)).to_string(),
        name: event.name.to_owned(),
        payload: event.payload.to_vec(),
        node_filter: event.node_filter.to_owned(),
        service_filter: event.service_filter.to_owned(),
        tag_filter: event.tag_filter.to_owned(),
        version: 1,
        l_time: index.get(),
    }
}

/// Returns whether the text matches. An empty filter matches everything. An invalid filter matches nothing; it was checked before the event
/// was fired.
fn matches(filter: &str, text: &str) -> bool {
    filter.is_empty() || compile_filter(filter).is_ok_and(|expression| expression.is_match(text))
}

fn compile_filter(filter: &str) -> Result<Regex, RegexpError> {
    Compiler::new(COMPILED_REGEX_BYTES_MAX).compile(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_validated_before_the_event_is_fired() {
        let refused = |node, service, tag| check_filters(node, service, tag).map_err(|error| error.to_string());
        assert_eq!(refused("n.*", "web", "v1"), Ok(()));
        assert_eq!(refused("", "", ""), Ok(()));
        assert_eq!(refused("", "", "v1"), Err("Cannot provide tag filter without service filter".to_owned()));
        assert!(refused("(", "", "").unwrap_err().starts_with("Invalid node filter: unclosed group"));
    }
}
