//! Verifies peers: members by their CA, and a cluster that this node joins by the pin in its token.

use super::binding_certificate;
use super::certificate::CertInfo;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Proof that a server has to present to a joining node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinTrust {
    /// A chain to a CA whose public key has this SHA-256 (of its `SubjectPublicKeyInfo`), directly or by a binding certificate.
    Pinned([u8; 32]),
    /// Nothing: it proves itself inside the connection, with the secret of a bootstrap token.
    BootstrapSecret,
}

/// Verifies a server's chain, dates and signature. Not its name: that is a node's, not a host's, and checked afterwards.
#[derive(Debug)]
pub(super) struct ServerChainVerifier {
    pub(super) trust: Trust,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
pub(super) enum Trust {
    /// One of these CAs signed.
    Roots(Arc<RootCertStore>),
    /// One of these CAs of the cluster signed the certificate, or the one that it is bound to.
    Membership(Arc<RootCertStore>),
    Join(JoinTrust),
}

impl ServerChainVerifier {
    fn verify_chain<'c>(
        &self,
        end_entity: &CertificateDer<'c>,
        intermediates: &[CertificateDer<'c>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let pinned;
        let (roots, end_entity) = match &self.trust {
            Trust::Roots(roots) => (roots.as_ref(), end_entity),
            Trust::Membership(roots) => {
                (roots.as_ref(), binding_certificate::proof_of_membership(end_entity, intermediates))
            }
            // The proof inside the connection names the key; TLS proves that the server holds it.
            Trust::Join(JoinTrust::BootstrapSecret) => return Ok(()),
            Trust::Join(JoinTrust::Pinned(pin)) => {
                pinned = pinned_root_store(pin, intermediates)?;
                (&pinned, binding_certificate::proof_of_membership(end_entity, intermediates))
            }
        };
        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, roots, intermediates, now, self.algorithms.all)
    }
}

/// Whether one of these CAs signed the certificate, itself or by way of those between, and it is valid now.
pub fn verify_chain(
    end_entity: &CertificateDer<'_>,
    between: &[CertificateDer<'_>],
    cas: &[CertificateDer<'static>],
) -> Result<(), rustls::Error> {
    let roots = root_store_of(cas.iter().cloned())?;
    let algorithms = super::crypto_provider().signature_verification_algorithms;
    let certificate = ParsedCertificate::try_from(end_entity)?;
    verify_server_cert_signed_by_trust_anchor(&certificate, &roots, between, UnixTime::now(), algorithms.all)
}

/// Returns a store of these CAs.
pub(super) fn root_store_of(
    cas: impl IntoIterator<Item = CertificateDer<'static>>,
) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    cas.into_iter().try_for_each(|ca| roots.add(ca))?;
    Ok(roots)
}

/// The presented CA that the pin names; nothing else is trusted.
fn pinned_root_store(pin: &[u8; 32], presented: &[CertificateDer<'_>]) -> Result<RootCertStore, rustls::Error> {
    let is_pinned =
        |certificate: &&CertificateDer<'_>| CertInfo::parse(certificate).is_ok_and(|f| f.spki_sha256 == *pin);
    let roots = root_store_of(presented.iter().filter(is_pinned).map(|ca| ca.clone().into_owned()))?;
    match roots.is_empty() {
        true => Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)),
        false => Ok(roots),
    }
}

impl ServerCertVerifier for ServerChainVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_chain(end_entity, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies clients whose own certificate may be from any CA. TLS verifies that the client holds its key.
#[derive(Debug)]
pub(super) struct ClientKeyVerifier {
    pub(super) algorithms: WebPkiSupportedAlgorithms,
    pub(super) required: RequiredOfClient,
}

#[derive(Debug)]
pub(super) enum RequiredOfClient {
    Nothing,
    AnyKey,
    /// A certificate that this verifier accepts: the client's own, or the one that it is bound to.
    Membership(Arc<dyn ClientCertVerifier>),
}

impl ClientCertVerifier for ClientKeyVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !matches!(self.required, RequiredOfClient::Nothing)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        match &self.required {
            RequiredOfClient::Nothing | RequiredOfClient::AnyKey => Ok(ClientCertVerified::assertion()),
            RequiredOfClient::Membership(members) => members.verify_client_cert(
                binding_certificate::proof_of_membership(end_entity, intermediates),
                intermediates,
                now,
            ),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
