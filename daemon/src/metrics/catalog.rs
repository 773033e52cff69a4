//! How much the catalog and the other limited tables hold. No name is a label here: there may be as many as clients like.

use super::{Gauge, OneLabel, register_default, register_family};
use konsul_state::RowLimit;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Statuses of checks, the best one first.
const CHECK_STATUSES: [&str; 3] = ["passing", "warning", "critical"];

/// The catalog as this node has it.
#[derive(Debug, Clone)]
pub struct CatalogMetrics {
    pub nodes: Gauge,
    pub services: Gauge,
    pub instances: Gauge,
    /// Counted by the leader.
    pub failing_services: Gauge,
    checks: Family<OneLabel, Gauge>,
    objects: Family<OneLabel, Gauge>,
    objects_max: Family<OneLabel, Gauge>,
    /// The index of the checks when they were counted.
    counted_at_index: Arc<AtomicU64>,
}

impl CatalogMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> CatalogMetrics {
        CatalogMetrics {
            nodes: register_default(registry, "catalog_nodes", "Hosts in the catalog, members of the cluster included"),
            services: register_default(registry, "catalog_services", "Names of services in the catalog"),
            instances: register_default(registry, "catalog_instances", "Instances of services in the catalog; a continuous rise means that an application registers them with new ids each time"),
            failing_services: register_default(registry, "catalog_failing_services", "Services without a healthy instance, as the leader counts them; other nodes report 0"),
            checks: register_family(registry, "catalog_checks", "Health checks by status; services with a critical one are not found by DNS", "status", CHECK_STATUSES),
            objects: register_default(registry, "state_objects", "Objects whose number is limited, such as tokens and sessions, by kind; a continuous rise means that a client leaves them behind"),
            objects_max: register_default(registry, "state_objects_max", "Number of objects of each kind at which no more can be created"),
            counted_at_index: Arc::default(),
        }
    }

    /// Publishes the number of objects that count towards a limit, and that limit.
    pub fn set_object_count(&self, limit: RowLimit, count: u64) {
        let labels = [("kind", limit.label())];
        self.objects.get_or_create(&labels).set(count);
        self.objects_max.get_or_create(&labels).set(limit.rows_max());
    }

    /// Counts the checks if their index is another one than when they were counted last: that takes a look at each.
    pub fn count_checks<E>(&self, index: u64, count: impl FnOnce() -> Result<[u64; 3], E>) -> Result<(), E> {
        if self.counted_at_index.load(Ordering::Relaxed) != index {
            for (status, count) in CHECK_STATUSES.into_iter().zip(count()?) {
                self.checks.get_or_create(&[("status", status)]).set(count);
            }
            self.counted_at_index.store(index, Ordering::Relaxed);
        }
        Ok(())
    }
}
