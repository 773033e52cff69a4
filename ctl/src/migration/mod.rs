//! Replaces Consul in place. daemon/docs/internals/migration.md describes the protocol.
//!
//! `prepare` leaves a service on each host, which runs the `protocol`. `switch` and `back` only request an attempt in the cluster's
//! `record`, and watch it. The protocol acts through the traits of `effect_traits`, which `host`, `cluster` and `copy` implement.
//!
//! `prepare` starts Konsul on alternative ports. Every write to the record is conditional, so exactly one write ends an attempt, and a host
//! never decides the outcome alone. During an attempt, a relay holds Consul's ports, queues requests, and then passes them to whichever
//! system becomes active.

pub(crate) mod cancel;
pub(crate) mod cluster;
mod compare;
pub(crate) mod consul;
pub(crate) mod copy;
pub(crate) mod effect_traits;
pub(crate) mod finish;
pub(crate) mod host;
pub(crate) mod loss;
pub(crate) mod prepare;
pub(crate) mod protocol;
pub(crate) mod record;
pub(crate) mod request;

pub(crate) use host::is_konsul_on_side_ports;
