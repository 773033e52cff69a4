//! The proxy of an agent: its requests to a server, and what it caches or stores for an outage. Knows nothing about: routes.

mod client_queues;
pub(super) mod forwarded_read;
pub(super) mod kept_answers;
pub(super) mod known_rights;
pub(super) mod pending;
pub(super) mod relay;
pub(super) mod shared_question;
