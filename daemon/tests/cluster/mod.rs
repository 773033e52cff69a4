//! Clusters of real processes that form, elect, replicate, are killed and paused, and one journey through each feature.

mod access;
mod agent_dns;
mod agents;
mod applications;
mod backup;
mod catalog;
mod checks;
mod closed;
mod crash;
mod datacenter;
mod differences;
mod grants;
mod host_settings;
mod links;
mod lock_command;
mod reasons;
mod reboot;
mod recursors;
mod redirects;
mod snapshot;
mod version;
