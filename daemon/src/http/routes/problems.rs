//! `/v1/cluster/problems`: everything that fails now, in one response. The rules are in [`crate::problems`].

use crate::acl::AclGuard;
use crate::backup::LastBackupRuns;
use crate::cluster::datacenter;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::read::blocking::with_jitter;
use crate::http::read::query::{self, Query, QueryWithCaller, ReadResult};
use crate::http::route::{Handler, Method, Param, ReadParamSupport, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::catalog::query::{all_topics, newest_index};
use crate::http::routes::cluster::describe_cluster;
use crate::http::routes::kv::changes;
use crate::http::validity::CacheValidity;
use crate::leader::Report;
use crate::link;
use crate::problems::{CertificateExpiries, PROBLEMS_MAX, ProblemInputs, problems_for_metrics, visible_problems};
use konsul_api::cluster::{ClusterStatus, MemberState};
use konsul_api::problems::{Problem, Problems};
use konsul_replication::raft::{self, Consensus};
use konsul_replication::watch::Topic;
use konsul_state::{Index, StateError, View};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(crate) const ROUTES: &[Route] = &[RouteBuilder::cluster_api(
    Method::Get,
    "/v1/cluster/problems",
    "List the current problems, and summarize the cluster's health",
)
.permission(RequiredPermission::CatalogRead)
.read_params(ReadParamSupport::Blocking)
.params(&[LIST_ALL, WITHOUT_LOCKS])
.handler(Handler::OnMember(|context, request, _| Box::pin(list_problems(context, request))))];

const LIST_ALL: Param = Param::flag("all", "List every problem, and not only the first hundred.");
const WITHOUT_LOCKS: Param = Param::flag("without-locks", "Omit keys that were ever locked from `changes`.");

/// Limits the work that scrapes cause, which need no token.
const PROBLEM_COUNT_INTERVAL: Duration = Duration::from_secs(3);

struct VisibleProblems {
    index: Index,
    problems: Problems,
    is_filtered: bool,
    cache_validity: CacheValidity,
}

/// Lists the problems that the client may see. A blocking query first waits for a change of the catalog.
async fn list_problems(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let permit = context.permit(request.options).await?;
    let caller = request.caller.clone();
    let access = context.cluster.acl.clone();
    if let Some(seen) = request.options.seen_index {
        let query =
            QueryWithCaller { query: Arc::new(CatalogChangeQuery), caller: caller.clone(), acl: access.clone() };
        let wait = with_jitter(request.options.wait);
        Box::pin(context.blocking_queries.wait_for_change(query, &permit, seen, wait)).await?;
    }
    let problems_max = if request.query.has("all") { usize::MAX } else { PROBLEMS_MAX };
    let omits_locks = request.query.has(WITHOUT_LOCKS.name);
    let inputs = collect_problem_inputs(context, request.datacenter, problems_max).await?;
    let consensus = context.cluster.consensus.clone();
    let workers = &context.large_reader.large_responses.workers;
    let read = move || {
        let view = consensus.view(&permit)?;
        let guard = access.guard_for(&caller, &view)?;
        Ok::<_, ApiError>(find_visible_problems(&view, &guard, &inputs, omits_locks)?)
    };
    let visible = workers.run_step(&mut workers.begin_job(), read).await.ok_or_else(ApiError::stopping)??;
    let mut response = request.respond_json(&visible.problems);
    headers::add_query_meta(response.headers_mut(), visible.index, context.leader_contact());
    if request.client.agent().is_some() {
        visible.cache_validity.write_headers(response.headers_mut());
    }
    Ok(if visible.is_filtered { headers::mark_filtered(response) } else { response })
}

async fn collect_problem_inputs(
    context: &MemberContext,
    datacenter: &str,
    problems_max: usize,
) -> Result<ProblemInputs, StateError> {
    let member_disks = context.cluster.consensus.member_disks();
    let member_datacenters = Box::pin(datacenter::query_members(&context.cluster.consensus, datacenter));
    let (status, faults_by_member, unheard_leader, member_datacenters, links) = tokio::join!(
        Box::pin(describe_cluster(context)),
        Box::pin(member_disks.faults_by_member()),
        Box::pin(raft::find_unheard_leader(&context.cluster.consensus)),
        member_datacenters,
        Box::pin(link::report::describe_all(&context.cluster.links, &context.cluster.consensus))
    );
    Ok(ProblemInputs {
        permanent_learner_ids: Box::pin(silent_learners(&context.cluster.consensus, &status)).await,
        status,
        faults_by_member,
        unheard_leader,
        state_full_message: member_disks.state_full_message(),
        cert_expiries: CertificateExpiries::from_status(&context.cluster.certificates),
        datacenter: datacenter.to_owned(),
        member_datacenters,
        links: links?,
        now_ms: context.host.clock.wall().as_millis(),
        problems_max,
    })
}

/// Keeps `konsul_problems` current while the metrics of this node are read. Never returns.
pub(crate) async fn run_problem_counter(context: &MemberContext) {
    let metrics = &context.host.metrics.cluster.problems;
    loop {
        metrics.wait_for_scrape().await;
        match problems_if_leader(context).await {
            Ok(found) => metrics.publish(found),
            Err(error) => {
                tracing::debug!(?error, "the problems cannot be counted");
                metrics.reset();
            }
        }
        tokio::time::sleep(PROBLEM_COUNT_INTERVAL).await;
    }
}

async fn problems_if_leader(context: &MemberContext) -> Result<Vec<Problem>, ApiError> {
    let consensus = context.cluster.consensus.clone();
    if consensus.leading_term().is_none() {
        return Ok(Vec::new());
    }
    let facts = collect_problem_inputs(context, &context.host.datacenter.name(), usize::MAX).await?;
    let workers = &context.large_reader.large_responses.workers;
    let read = move || consensus.state().view().and_then(|view| problems_for_metrics(&view, &facts));
    Ok(workers.run_step(&mut workers.begin_job(), read).await.ok_or_else(ApiError::stopping)??)
}

/// Returns the ids of the silent learners that are meant to stay learners. The leader's report tells which those are. Without a report,
/// returns all silent learners, so that no vote is wrongly reported as missing.
async fn silent_learners(consensus: &Consensus, status: &ClusterStatus) -> BTreeSet<u64> {
    let silent = status.members.iter().filter(|member| !member.voter && member.state == Some(MemberState::Down));
    let mut ids: BTreeSet<u64> = silent.map(|member| member.id).collect();
    if !ids.is_empty()
        && status.leader.is_some()
        && let Some(Ok(report)) =
            consensus.membership().fetch_autopilot_report().await.map(|report| Report::decode(&report))
    {
        ids.retain(|id| report.servers.iter().any(|server| server.id == *id && server.stays_learner));
    }
    ids
}

fn find_visible_problems(
    view: &View,
    guard: &AclGuard,
    facts: &ProblemInputs,
    omits_locks: bool,
) -> Result<VisibleProblems, StateError> {
    // Denials are not recorded here. If they were, `acl refusals --as-policy` would grant each client the keys that other clients changed.
    let unrecorded = guard.without_recording();
    let mut problems = visible_problems(view, &unrecorded, facts, &LastBackupRuns::read(view)?)?;
    problems.changes = changes::newest_visible_changes(view, &unrecorded, omits_locks)?;
    let cache_validity =
        CacheValidity { state_index: view.applied_index()?, token_ttl: guard.remaining_validity(facts.now_ms) };
    Ok(VisibleProblems {
        index: newest_index(view)?,
        problems,
        is_filtered: guard.has_filtered_results(),
        cache_validity,
    })
}

/// Waits for a change of the catalog, which also contains the health of the members.
#[derive(Debug, PartialEq, Eq, Hash)]
struct CatalogChangeQuery;

impl Query for CatalogChangeQuery {
    fn topics(&self) -> Vec<Topic> {
        all_topics()
    }

    fn read_inline(
        &self,
        view: &View,
        _: &AclGuard,
        seen: u64,
        _: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        ReadResult::encode_if_newer(newest_index(view)?, seen, || Ok(query::QueryResponse::Absent)).map(Some)
    }
}
