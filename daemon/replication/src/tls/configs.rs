//! Builds the TLS configurations of a node from its certificates.

use super::agents;
use super::certificate::{CertIdentity, CertInfo};
use super::verify::{ClientKeyVerifier, RequiredOfClient, ServerChainVerifier, Trust, root_store_of};
use super::{
    CertUsage, JOIN_ALPN, TlsConfig, TlsCredentials, TlsError, TlsVersion, binding_certificate, crypto_provider,
};
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig};
use std::sync::Arc;

/// The certificates of a node.
#[derive(Debug, Clone)]
pub(super) struct Sources {
    /// The certificate from the operator's CA. If it is present, the TLS handshake uses it.
    pub(super) files: Option<TlsCredentials>,
    /// The certificate from the cluster's own CA.
    pub(super) issued: Option<TlsCredentials>,
    /// The paths of the files, and the oldest version.
    pub(super) config: TlsConfig,
    /// Whether the configuration lists the peers of this node.
    pub(super) has_static_peers: bool,
    /// The name of a host that joins with a token. Its certificate may have it as a DNS name, instead of the URI.
    pub(super) dns_name: Option<String>,
    /// The usage that the certificate in the files must allow, as long as the cluster has issued none.
    pub(super) usage: CertUsage,
}

#[derive(Debug)]
pub(super) struct LoadedConfigs {
    pub(super) sources: Sources,
    /// For hosts that want to join.
    pub(super) join_server: Arc<ServerConfig>,
    /// `None`: this node has no certificate, and only talks about joining.
    pub(super) member: Option<MemberConfigs>,
}

#[derive(Debug)]
pub(super) struct MemberConfigs {
    pub(super) identity: CertIdentity,
    /// Verifies clients against the CAs of the certificate that TLS proves.
    pub(super) client_verifier: Arc<dyn ClientCertVerifier>,
    pub(super) server: Arc<ServerConfig>,
    /// For agents.
    pub(super) agent_server: Arc<ServerConfig>,
    /// For the servers of linked datacenters.
    pub(super) datacenter_server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
}

impl Sources {
    pub(super) fn in_memory(issued: Option<TlsCredentials>, min_version: TlsVersion) -> Sources {
        let config = TlsConfig::in_memory(min_version);
        Sources {
            files: None,
            issued,
            config,
            has_static_peers: false,
            dns_name: None,
            usage: CertUsage::ServerAndClient,
        }
    }

    /// Returns the sources of a host that joins with a token.
    pub(super) fn of_host(files: TlsCredentials, config: TlsConfig, name: Option<&str>, usage: CertUsage) -> Sources {
        let dns_name = name.map(str::to_owned);
        Sources { files: Some(files), issued: None, config, has_static_peers: false, dns_name, usage }
    }

    /// Returns the certificate that TLS proves.
    pub(super) fn presented(&self) -> Option<&TlsCredentials> {
        self.files.as_ref().or(self.issued.as_ref())
    }

    pub(super) fn build(self) -> Result<LoadedConfigs, TlsError> {
        let (join_server, member) = match self.presented() {
            Some(own) => self.build_for(own).map(|(join_server, member)| (join_server, Some(member)))?,
            None => (self.build_with_temporary_certificate()?, None),
        };
        Ok(LoadedConfigs { sources: self, join_server, member })
    }

    fn build_with_temporary_certificate(&self) -> Result<Arc<ServerConfig>, TlsError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "Konsul node without a cluster");
        let failed = |source| TlsError::CreateTemporaryCert { source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let chain = vec![params.self_signed(&key).map_err(failed)?.into()];
        let shown = PresentedChain { chain, key: &key.into(), config: &self.config, provider: &crypto_provider() };
        shown.server_config(TlsVersion::V1_3, WebPkiClientVerifier::no_client_auth(), &[JOIN_ALPN])
    }

    /// Builds the configurations that present `own`. Returns the one for joining hosts, and those for members, agents and linked
    /// datacenters. They differ in the chain that they present, and in what they require of the other side.
    fn build_for(&self, own: &TlsCredentials) -> Result<(Arc<ServerConfig>, MemberConfigs), TlsError> {
        let config = &self.config;
        let provider = &crypto_provider();
        let identity = self.identity_in(own)?;
        let roots = root_store_of(own.roots.iter().cloned());
        let roots = Arc::new(roots.map_err(|source| TlsError::UnusableCa { path: config.ca_file.clone(), source })?);
        let client_verifier = self.client_verifier(own.roots.iter())?;
        let mut chain = self.chain_for_members(own, &identity.name)?;
        // A peer may know only an earlier CA: from its token, or from a copy in its `tls.ca_file`.
        chain.extend(self.issued.iter().flat_map(|issued| &issued.cross_signed).cloned());
        let to_members = PresentedChain { chain, key: &own.key, config, provider };
        // A client that pinned a CA looks for it among what is presented.
        let pinned = self.issued.iter().flat_map(|issued| &issued.roots);
        let chain = to_members.chain.iter().chain(pinned).cloned().collect();
        let to_joiners = PresentedChain { chain, ..to_members };
        let cheapest = &agents::crypto_provider();
        let to_agents = PresentedChain { chain: to_joiners.chain.clone(), provider: cheapest, ..to_members };

        let algorithms = provider.signature_verification_algorithms;
        let requiring =
            |required| -> Arc<dyn ClientCertVerifier> { Arc::new(ClientKeyVerifier { algorithms, required }) };
        // The certificate of a joining host is verified after the handshake, so that it can be told what is wrong.
        let (joiner_verifier, agent_verifier) = match self.files {
            Some(_) => (requiring(RequiredOfClient::Nothing), Arc::clone(&client_verifier)),
            None => (WebPkiClientVerifier::no_client_auth(), requiring(RequiredOfClient::AnyKey)),
        };
        let (member_verifier, server_trust) = match self.files {
            Some(_) => (Arc::clone(&client_verifier), Trust::Roots(roots)),
            None => {
                // A certificate of an earlier CA passes TLS only to be refused with a reason: see `AcceptedConnection::FormerMember`.
                let any_ca = self.client_verifier(own.roots.iter().chain(&own.cross_signed))?;
                (requiring(RequiredOfClient::Membership(any_ca)), Trust::Membership(roots))
            }
        };

        let member = MemberConfigs {
            identity,
            server: to_members.server_config(config.min_version, member_verifier, &[])?,
            agent_server: to_agents.server_config(TlsVersion::V1_3, agent_verifier, &agents::AGENT_ALPN)?,
            datacenter_server: to_agents.server_config(
                TlsVersion::V1_3,
                requiring(RequiredOfClient::AnyKey),
                &agents::DATACENTER_ALPN,
            )?,
            // Even idle members connect to each other every few seconds.
            client: PresentedChain { provider: cheapest, ..to_members }.client_config(server_trust)?,
            client_verifier,
        };
        Ok((to_joiners.server_config(TlsVersion::V1_3, joiner_verifier, &[JOIN_ALPN])?, member))
    }

    fn client_verifier<'c>(
        &self,
        cas: impl Iterator<Item = &'c CertificateDer<'static>>,
    ) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
        let path = || self.config.ca_file.clone();
        let roots = root_store_of(cas.cloned()).map_err(|source| TlsError::UnusableCa { path: path(), source })?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider()).build();
        verifier.map_err(|source| TlsError::BuildClientVerifier { path: path(), source })
    }

    /// Returns the identity that the URI in this node's certificate names. Only a host that joins with a token may have its name as a DNS
    /// name instead.
    fn identity_in(&self, own: &TlsCredentials) -> Result<CertIdentity, TlsError> {
        let path = || self.config.cert_file.clone();
        let leaf = own.chain.first().ok_or_else(|| TlsError::NoNodeName { path: path() })?;
        let CertInfo { identity, hosts, .. } = CertInfo::parse(leaf).map_err(|error| TlsError::NotX509 {
            file_kind: "certificate",
            path: path(),
            reason: error.reason,
        })?;
        if let Some(identity) = identity {
            return Ok(identity);
        }
        match self.dns_name.clone() {
            Some(name) if hosts.contains(&name) => Ok(CertIdentity { name, member: None }),
            Some(node) if !hosts.is_empty() => {
                Err(TlsError::OtherDnsNames { path: path(), names: hosts.join(", "), node })
            }
            Some(_) | None => Err(TlsError::NoNodeName { path: path() }),
        }
    }

    /// A certificate from files is followed by the proof of membership: a binding certificate, and the certificate of the cluster's own CA.
    fn chain_for_members(&self, own: &TlsCredentials, name: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let issued = match &self.issued {
            Some(issued) if self.files.is_some() => issued,
            Some(_) | None => return Ok(own.chain.clone()),
        };
        let binding =
            KeyPair::try_from(&issued.key).and_then(|key| binding_certificate::create(&key, name, &own.chain[0]));
        let binding = binding.map_err(|source| TlsError::CreateCertFromOwnKey { source })?;
        Ok([&own.chain[..], &[binding], &issued.chain].concat())
    }
}

/// The certificates that one kind of peers sees.
struct PresentedChain<'a> {
    chain: Vec<CertificateDer<'static>>,
    key: &'a PrivateKeyDer<'static>,
    /// Where they came from, for messages about them.
    config: &'a TlsConfig,
    provider: &'a Arc<CryptoProvider>,
}

impl PresentedChain<'_> {
    /// The server's end. `protocols`: those of these clients; members have none.
    fn server_config(
        &self,
        min_version: TlsVersion,
        clients: Arc<dyn ClientCertVerifier>,
        protocols: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let mut server = ServerConfig::builder_with_provider(Arc::clone(self.provider))
            .with_protocol_versions(min_version.and_newer())
            .map_err(|source| TlsError::UnsupportedVersion { min_version, source })?
            .with_client_cert_verifier(clients)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| self.unusable_error(source))?;
        // Connections live for days, or for one request: resumption saves nothing, and a ticket would outlive its certificate.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(server))
    }

    /// The client's end.
    fn client_config(&self, trust: Trust) -> Result<Arc<ClientConfig>, TlsError> {
        let min_version = self.config.min_version;
        let algorithms = self.provider.signature_verification_algorithms;
        let mut client = ClientConfig::builder_with_provider(Arc::clone(self.provider))
            .with_protocol_versions(min_version.and_newer())
            .map_err(|source| TlsError::UnsupportedVersion { min_version, source })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerChainVerifier { trust, algorithms }))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| self.unusable_error(source))?;
        client.resumption = Resumption::disabled();
        Ok(Arc::new(client))
    }

    fn unusable_error(&self, source: rustls::Error) -> TlsError {
        let cert = self.config.cert_file.clone();
        let key = self.config.key_file.clone();
        match source {
            rustls::Error::InconsistentKeys(_) => TlsError::KeyMismatch { key, cert },
            source => TlsError::UnusableCertOrKey { cert, key, source },
        }
    }
}
