//! One query, and the reply of a server.

use super::answer_store::UpstreamReply;
use super::subscription::split_frame;
use crate::dns::config::DnsOverrides;
use crate::dns::message::{self, Request, TransportLimits};
use crate::dns::records::Reply;
use crate::link::ONLY_DRAINED_HEADER;
use crate::metrics::DnsResult;
use crate::upstream::{self, LinkGrant, Upstream, UpstreamError, clone_if_buffered, read_full_response};
use hickory_proto::op::ResponseCode;
use hyper::StatusCode;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use std::time::Duration;
use tokio::time::timeout;

pub(in crate::dns) struct Exchange {
    pub(in crate::dns) upstream: Upstream,
    pub(in crate::dns) request: hyper::Request<upstream::Body>,
    /// Whether the reply may have to come from another datacenter. Such a query takes none of the few slots that a host has for its own
    /// requests, because they would all be taken when that datacenter is lost.
    pub(in crate::dns) may_cross_link: bool,
    /// Identifies the permissions with which the query is answered.
    pub(in crate::dns) acl_version: u64,
    pub(in crate::dns) time_limit: Duration,
}

impl Exchange {
    /// Returns the reply of a server. A query changes nothing, so it is sent again if its connection was lost.
    pub(in crate::dns) async fn run(self) -> Option<UpstreamReply> {
        let Exchange { upstream, request, may_cross_link, acl_version, time_limit } = self;
        let upstream = &upstream;
        let repetition = clone_if_buffered(&request)?;
        let send = |request| async move {
            if may_cross_link {
                read_full_response(upstream.send(request).await?).await
            } else {
                upstream.send_own_request(request).await
            }
        };
        let outcome = timeout(time_limit, async {
            match send(request).await {
                Err(UpstreamError::LostAfterSend) => send(repetition).await,
                outcome => outcome,
            }
        });
        let Ok(Ok(answer)) = outcome.await else { return None };
        if answer.status() != StatusCode::OK || !upstream::is_framed_dns_reply(&answer) {
            return None;
        }
        let headers = answer.headers();
        let (frame, message) = split_frame(answer.body()).ok()?;
        Some(UpstreamReply {
            message,
            all_addresses: frame.reply,
            source: Some(frame.source),
            acl_version,
            link_grant: LinkGrant::from_headers(headers),
            has_only_drained: headers.contains_key(ONLY_DRAINED_HEADER),
        })
    }
}

/// Returns the parameters with which a server answers by the settings of another host.
pub(in crate::dns) fn settings_parameters(overrides: &DnsOverrides, addresses_max: Option<usize>) -> String {
    let addresses = addresses_max.map(|max| max.to_string()).unwrap_or_default();
    format!("weights&settings={}&addresses={addresses}", percent_encode(&overrides.encode(), NON_ALPHANUMERIC))
}

pub(in crate::dns) fn server_failure(request: &Request) -> Vec<u8> {
    let mut reply = Vec::new();
    let failed = Reply::non_authoritative(ResponseCode::ServFail);
    message::write_reply(&mut reply, request, &failed, &mut [], TransportLimits::UNLIMITED, &mut rand::rng());
    reply
}

/// Returns the result for the metrics.
pub(in crate::dns) fn result_for_metrics(reply: &[u8]) -> DnsResult {
    let code = ResponseCode::from_low(reply.get(3).copied().unwrap_or_default());
    let has_answers = reply.get(6..8).is_some_and(|count| count != [0, 0]);
    match code {
        ResponseCode::NoError if has_answers => DnsResult::Answered,
        ResponseCode::NoError => DnsResult::NoData,
        ResponseCode::NXDomain => DnsResult::NoName,
        ResponseCode::ServFail => DnsResult::Failed,
        _ => DnsResult::Refused,
    }
}
