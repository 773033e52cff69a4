//! Tests of the peer protocol with real TLS sockets on loopback, and a fake handler behind them.

mod agents;
mod attacks;
mod calls;
mod certs;
mod cluster_ca;
mod enrol;
mod fake;
mod files;
mod modes;
mod old_tls;
mod raft;
mod refused;
mod versions;
