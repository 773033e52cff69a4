//! The identity of this node. Its certificate is renewed and the CA is rotated without a restart.
//!
//! The order in which the node uses this module:
//!
//! 1. **Open.** [`IdentityFiles::load`] returns the stored identity, whose certificate may have expired. With an identity:
//!    `PeerTls::from_credentials(&material, min_version)`. Without one: `PeerTls::without_certificate(min_version)`, whose port only
//!    accepts requests about joining. This single `PeerTls` (in one `Transport`) serves the port, the pool and everything below, for the
//!    life of the process. If `tls.cert_file` is set, it also has those files, and this identity is the proof of membership.
//! 2. **Forming a cluster** (`cluster init`, or the elected founder): [`create_ca`] with `SealingKeys`,
//!    `tls.replace_credentials(&material)`, and the storage's `become_member`. The [`CertificateRenewer`] writes the CA's record once this
//!    node leads.
//! 3. **Joining**: an `enrol::JoiningNode` with the key of [`IdentityFiles::load_or_create_joining_key`], and `enrol::join` at each contact
//!    point. Once admitted: [`IdentityFiles::store`], `tls.replace_credentials`, the storage's `become_member`, then
//!    [`IdentityFiles::remove_joining_key`]. After a crash in between, the same key with the same token gets the same id.
//! 4. **Member**: one [`ClusterCa`] (for the peer handler, which passes it to `PeerServer::respond`, for the leader's
//!    duties, and for HTTP), one [`CertificateRenewer`] task, and one `enrol::Enroller` (for the peer handler's `handle_enrol` and
//!    `may_enrol`). Until then, `forming::bootstrap_token` answers `handle_enrol`.
//! 5. **Single node** (`konsuld --data-dir DIR`): has no certificate until the first join token is created: [`JoinPrerequisites`].
//! 6. **Damaged storage set aside**: the identity is lost with it; [`IdentityFiles::remove`], then joining as in 3.
//! 7. **Static peers** have only their files until the first join token is created: [`ClusterCa::enable_join_tokens`].
//!
//! A certificate from the operator's own CA proves a host's name, but not membership. The cluster therefore still uses the built-in CA.
//! Each host also presents a binding certificate, which ties the operator's certificate to the host's key in the cluster.

mod certificate_files;
mod certificate_status;
mod cluster_ca;
mod compromised_ca;
mod file_watch;
mod files;
mod full_name;
mod https_files;
mod join_setup;
mod message;
mod new_ca;
mod renewer;
mod rotation;
mod secret_sealer;
mod static_peers;
mod validity;

pub use certificate_files::CertificateFiles;
pub use certificate_status::{CERTIFICATE_FAULT, CertificateStatus, OwnCertificate};
pub use cluster_ca::{ClusterCa, ClusterCaError, StoredCa};
pub use compromised_ca::mark_compromised_before;
pub use file_watch::is_systemd_credential;
pub use files::{IdentityError, IdentityFiles, LOST_IDENTITY_ADVICE, encode_pem};
pub use https_files::{https_expiry_warning, watch_https_files};
pub use join_setup::{JoinPrerequisites, JoinPrerequisitesDeps, JoinPrerequisitesError, PeerPort};
pub use message::{CaRequest, CaResponse, RotationBlocker, SignedChain, TrustState};
pub use new_ca::{CreateCaError, create_ca};
pub use renewer::CertificateRenewer;
pub use rotation::needs_sealing_key_of;
pub use secret_sealer::SecretSealer;
pub use validity::CA_WARNING_PERIOD_MS;
