//! The identities of nodes and their renewal, with real consensus, sockets and TLS in one process.

mod agents;
mod forged;
mod joining;
mod node;
mod renewal;
mod rotation;
