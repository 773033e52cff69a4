//! Keeps the owner and the job of a service or check that a client writes through the catalog. Without them, its host would neither run the
//! check nor deregister the row. Refuses a write that would move a check, or change what a file of the host defines.
//!
//! The state machine replaces whole rows. So this module copies these fields from the stored row, and turns the write into a transaction that
//! fails if that row has changed since it was read.

use crate::checks::{ChecksError, check_to_write, is_agent_managed, service_to_write};
use crate::cluster::cluster_host::ClusterHost;
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use konsul_replication::raft::Consistency;
use konsul_state::{
    CatalogOp, CatalogRow, CatalogVerb, DecodeError, HostRows, Service, StateError, TxnFailure, TxnFailureCause, TxnOp,
    TxnOutcome, View,
};

/// For each operation, the row that it replaces; `None`: it writes no service or check on a host of the cluster.
pub(crate) struct ReplacedRows(Vec<Option<HostRows>>);

/// A transaction that keeps owners and jobs.
pub(crate) struct OwnerPreservingTxn<'o> {
    /// The conditions, followed by the operations of the client.
    pub(crate) ops: Vec<TxnOp<'o>>,
    /// The operations of the client that are refused. If there is one, `ops` must not be proposed.
    pub(crate) refusals: Vec<TxnFailure>,
    /// The number of conditions. Each writes a stored row unchanged, if it still has its index.
    condition_count: usize,
    /// The positions of the operations that fail if their row was created meanwhile.
    create_op_positions: Vec<usize>,
}

impl ReplacedRows {
    /// Reads the rows that these operations replace. Only hosts of the cluster own rows, so the leader is asked only if the local state
    /// shows that an operation writes to such a host.
    pub(crate) async fn read(context: &MemberContext, ops: &[TxnOp<'_>]) -> Result<ReplacedRows, ApiError> {
        let consensus = &context.cluster.consensus;
        let read_from = |view: &View| {
            ReplacedRows::from_view(view, ops, |host| Ok(ClusterHost::find(consensus, view, host)?.is_some()))
        };
        if !ops.iter().any(|op| written_row(op).is_some()) {
            return Ok(ReplacedRows(Vec::new()));
        }
        let local = read_from(&consensus.state().view()?)?;
        if local.is_empty() { Ok(local) } else { Ok(read_from(&context.view(Consistency::Strong).await?)?) }
    }

    fn from_view(
        view: &View,
        ops: &[TxnOp<'_>],
        is_of_cluster: impl Fn(&str) -> Result<bool, StateError>,
    ) -> Result<ReplacedRows, StateError> {
        let mut rows = Vec::with_capacity(ops.len());
        for op in ops {
            rows.push(match written_row(op) {
                Some(CatalogRow::Service { node, service }) if is_of_cluster(node)? => {
                    Some(view.host_rows_subset(node, &[service.id], &[])?)
                }
                Some(CatalogRow::Check(check)) if is_of_cluster(check.node)? => {
                    Some(view.host_rows_subset(check.node, &[], &[check.id])?)
                }
                Some(_) | None => None,
            });
        }
        Ok(ReplacedRows(rows))
    }

    /// Returns whether no operation can replace a row that has an owner.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(Option::is_none)
    }

    /// Returns the transaction for the operations whose rows were read. A write of a stored row inherits its owner, and adds the condition
    /// that the row is unchanged. A write of a new row fails if the row was created meanwhile.
    pub(crate) fn owner_preserving_txn<'o>(
        &'o self,
        wanted: &[TxnOp<'o>],
    ) -> Result<OwnerPreservingTxn<'o>, DecodeError> {
        let mut ops = wanted.to_vec();
        // The conditions come first, because an operation may change the rows of later ones: checks contain the tags of their service.
        let mut conditions = Vec::new();
        let mut create_op_positions = Vec::new();
        let mut refusals = Vec::new();
        for (at, (op, host)) in ops.iter_mut().zip(&self.0).enumerate() {
            let TxnOp::Catalog(op) = op else { continue };
            let Some(host) = host else { continue };
            let mut earlier = wanted[..at].iter().filter_map(catalog_op);
            if let Some(stored) = precondition(host, &op.row)? {
                let is_deleted_earlier = earlier.any(|earlier| deletes_row(earlier, &stored.row));
                if !is_deleted_earlier && let Err(why) = keep_owner(&mut op.row, &stored.row) {
                    refusals.push(TxnFailure::other(u32::try_from(at).unwrap_or(u32::MAX), why.to_string()));
                }
                conditions.push(TxnOp::Catalog(stored));
                continue;
            }
            // The row is not stored. `Cas(0)` requires that it is still absent, which only holds for the first operation that changes it.
            let changes_same_row =
                |earlier: &CatalogOp<'_>| earlier.verb != CatalogVerb::Get && is_same_row(&earlier.row, &op.row);
            if op.verb == CatalogVerb::Set && !earlier.any(changes_same_row) {
                op.verb = CatalogVerb::Cas(0);
                create_op_positions.push(at);
            }
        }
        Ok(OwnerPreservingTxn {
            condition_count: conditions.len(),
            ops: [conditions, ops].concat(),
            create_op_positions,
            refusals,
        })
    }
}

impl OwnerPreservingTxn<'_> {
    /// Returns the response to the operations of the client; `None`: a row has changed since it was read, and nothing was written.
    pub(crate) fn outcome_of_client_ops(&self, response: TxnOutcome) -> Option<TxnOutcome> {
        match response {
            Ok(results) => Some(Ok(results.into_iter().skip(self.condition_count).collect())),
            Err(failures) => {
                let of_client = failures.into_iter().map(|failure| self.failure_of_client_op(failure));
                Some(Err(of_client.collect::<Option<_>>()?))
            }
        }
    }

    /// Gives a failure the position of the client's operation; `None`: a condition has failed, or the row was created meanwhile.
    fn failure_of_client_op(&self, failure: TxnFailure) -> Option<TxnFailure> {
        let at = usize::try_from(failure.op_index).ok()?.checked_sub(self.condition_count)?;
        if self.create_op_positions.contains(&at) && failure.cause == TxnFailureCause::StaleIndex {
            return None;
        }
        Some(TxnFailure { op_index: u32::try_from(at).ok()?, ..failure })
    }
}

fn catalog_op<'r, 'o>(op: &'r TxnOp<'o>) -> Option<&'r CatalogOp<'o>> {
    if let TxnOp::Catalog(op) = op { Some(op) } else { None }
}

/// Returns the row of the catalog that the operation writes.
fn written_row<'r, 'o>(op: &'r TxnOp<'o>) -> Option<&'r CatalogRow<'o>> {
    catalog_op(op).filter(|op| matches!(op.verb, CatalogVerb::Set | CatalogVerb::Cas(_))).map(|op| &op.row)
}

/// Returns an operation that writes the stored row unchanged, and fails if its index has changed. Returns `None` if the row does not exist.
/// `host` was read for this row, so `pop` returns this row.
fn precondition<'o>(host: &'o HostRows, row: &CatalogRow<'o>) -> Result<Option<CatalogOp<'o>>, DecodeError> {
    let stored = match row {
        CatalogRow::Service { node, .. } => {
            host.services()?.pop().map(|it| (it.modify_index, CatalogRow::Service { node, service: it.value }))
        }
        CatalogRow::Check(_) => host.checks()?.pop().map(|it| (it.modify_index, CatalogRow::Check(it.value))),
        CatalogRow::Node(_) => None,
    };
    Ok(stored.map(|(index, row)| CatalogOp { verb: CatalogVerb::Cas(index.get()), row }))
}

/// If an agent manages the stored row, copies its origin to the wanted row. A check also keeps how the agent runs it.
fn keep_owner<'o>(wanted: &mut CatalogRow<'o>, stored: &CatalogRow<'o>) -> Result<(), ChecksError> {
    match (wanted, stored) {
        (CatalogRow::Service { service, .. }, CatalogRow::Service { service: stored, .. })
            if is_agent_managed(stored.origin) =>
        {
            *service = Service { origin: stored.origin, ..service_to_write(service.clone(), stored)? };
        }
        (CatalogRow::Check(check), CatalogRow::Check(stored)) if is_agent_managed(stored.origin) => {
            stored.require_service(check.service_id)?;
            *check = check_to_write(check.clone(), stored)?;
            check.origin = stored.origin;
            check.agent_run_spec = stored.agent_run_spec;
            check.kind = stored.kind;
        }
        _ => {}
    }
    Ok(())
}

/// Returns whether the operation deletes this row, or the service that it belongs to.
fn deletes_row(op: &CatalogOp<'_>, row: &CatalogRow<'_>) -> bool {
    let is_deleted = match (&op.row, row) {
        (CatalogRow::Service { node, service }, CatalogRow::Check(check)) => {
            node.eq_ignore_ascii_case(check.node) && service.id.eq_ignore_ascii_case(check.service_id)
        }
        (deleted, row) => is_same_row(deleted, row),
    };
    is_deleted && matches!(op.verb, CatalogVerb::Delete | CatalogVerb::DeleteCas(_))
}

/// Returns whether both are the same service, or the same check.
fn is_same_row(a: &CatalogRow<'_>, b: &CatalogRow<'_>) -> bool {
    match (a, b) {
        (CatalogRow::Service { node, service }, CatalogRow::Service { node: other_node, service: other }) => {
            node.eq_ignore_ascii_case(other_node) && service.id.eq_ignore_ascii_case(other.id)
        }
        (CatalogRow::Check(check), CatalogRow::Check(other)) => {
            check.node.eq_ignore_ascii_case(other.node) && check.id.eq_ignore_ascii_case(other.id)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CatalogVerb::{Cas, Delete, Set};
    use konsul_replication::storage::ScratchState;
    use konsul_state::{
        Check, CheckStatus, Command, CommandTimes, FormCluster, Index, Node, Outcome, RegistrationOrigin, Service,
        VERSION_OF_SESSIONS, prepend_times,
    };

    /// A state with the host `n1`.
    struct TestState {
        scratch: ScratchState,
        index: u64,
        _dir: tempfile::TempDir,
    }

    impl TestState {
        fn new() -> TestState {
            let dir = tempfile::tempdir().unwrap();
            let mut state = TestState { scratch: ScratchState::create(dir.path()).unwrap(), index: 0, _dir: dir };
            state.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_SESSIONS }));
            let row = CatalogRow::Node(Node { name: "n1", address: "10.0.0.1", ..Node::default() });
            state.write(&[TxnOp::Catalog(CatalogOp { verb: Set, row })]).unwrap();
            state
        }

        fn apply(&mut self, command: &Command<'_>) -> Outcome {
            self.index += 1;
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            let mut batch = self.scratch.store().batch().unwrap();
            let outcome = batch.apply(Index::new(self.index), &prepend_times(CommandTimes::default(), &bytes)).unwrap();
            batch.commit().unwrap();
            outcome
        }

        fn write(&mut self, ops: &[TxnOp<'_>]) -> TxnOutcome {
            let Outcome::Txn(response) = self.apply(&Command::Txn(ops.to_vec())) else { panic!("{ops:?}") };
            response
        }

        /// Writes as a client. The host makes the changes in `meanwhile` after the rows were read.
        fn write_as_client(&mut self, ops: &[TxnOp<'_>], meanwhile: &[TxnOp<'_>]) -> Option<TxnOutcome> {
            let replaced = ReplacedRows::from_view(&self.scratch.store().view().unwrap(), ops, |_| Ok(true)).unwrap();
            self.write(meanwhile).unwrap();
            let txn = replaced.owner_preserving_txn(ops).unwrap();
            txn.outcome_of_client_ops(self.write(&txn.ops))
        }

        /// Returns the owner of the service, and the owner and the job of the check.
        fn owners(&self) -> (RegistrationOrigin, RegistrationOrigin, String) {
            let view = self.scratch.store().view().unwrap();
            let check = view.check("n1", "c").unwrap().unwrap().value;
            (view.service("n1", "db").unwrap().unwrap().value.origin, check.origin, check.agent_run_spec.to_owned())
        }
    }

    fn service(verb: CatalogVerb, tag: &str, origin: RegistrationOrigin) -> TxnOp<'_> {
        let service = Service {
            id: "db",
            name: "db",
            tags: Some(vec![tag]),
            enable_tag_override: true,
            origin,
            ..Service::default()
        };
        TxnOp::Catalog(CatalogOp { verb, row: CatalogRow::Service { node: "n1", service } })
    }

    fn check(verb: CatalogVerb, agent_run_spec: &str, origin: RegistrationOrigin) -> TxnOp<'_> {
        let status = if agent_run_spec.is_empty() { CheckStatus::Passing } else { CheckStatus::Critical };
        let check = Check { node: "n1", id: "c", service_id: "db", status, agent_run_spec, origin, ..Check::default() };
        TxnOp::Catalog(CatalogOp { verb, row: CatalogRow::Check(check) })
    }

    fn host_ops(job: &str) -> [TxnOp<'_>; 2] {
        [service(Set, "replica", RegistrationOrigin::ConfigFile), check(Set, job, RegistrationOrigin::Agent)]
    }

    fn client_ops() -> [TxnOp<'static>; 2] {
        [service(Set, "primary", RegistrationOrigin::Catalog), check(Set, "", RegistrationOrigin::Catalog)]
    }

    #[test]
    fn a_catalog_write_preserves_owner_and_job_and_returns_results_only_for_client_operations() {
        let mut state = TestState::new();
        state.write(&host_ops("job")).unwrap();
        let twice = [client_ops(), client_ops()].concat();
        assert_eq!(state.write_as_client(&twice, &[]).unwrap().unwrap().len(), 4);
        assert_eq!(state.owners(), (RegistrationOrigin::ConfigFile, RegistrationOrigin::Agent, "job".to_owned()));
        let stale = [service(Set, "a", RegistrationOrigin::Catalog), check(Cas(1), "", RegistrationOrigin::Catalog)];
        let failures = state.write_as_client(&stale, &[]).unwrap().unwrap_err();
        assert_eq!(failures.iter().map(|failure| failure.op_index).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn a_catalog_write_is_retried_if_the_host_concurrently_creates_or_changes_the_row() {
        let mut state = TestState::new();
        for job in ["created", "changed"] {
            assert!(state.write_as_client(&client_ops(), &host_ops(job)).is_none(), "{job}");
            assert_eq!(state.owners(), (RegistrationOrigin::ConfigFile, RegistrationOrigin::Agent, job.to_owned()));
        }
        assert!(state.write_as_client(&client_ops(), &[service(Delete, "", RegistrationOrigin::Catalog)]).is_none());
    }

    #[test]
    fn rows_that_a_client_creates_or_recreates_have_the_catalog_as_their_origin() {
        let mut state = TestState::new();
        let of_catalog = (RegistrationOrigin::Catalog, RegistrationOrigin::Catalog, String::new());
        state.write_as_client(&[client_ops(), client_ops()].concat(), &[]).unwrap().unwrap();
        assert_eq!(state.owners(), of_catalog);
        state.write(&host_ops("job")).unwrap();
        let anew = [&[service(Delete, "", RegistrationOrigin::Catalog)][..], &client_ops()].concat();
        state.write_as_client(&anew, &[]).unwrap().unwrap();
        assert_eq!(state.owners(), of_catalog);
    }
}
