//! A certificate authority, and a certificate for each node, created for each cluster.

use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType};
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The year in which the initial certificates expire. Later ones may expire in another year, so that tests can distinguish them.
const EXPIRY_YEAR: i32 = 2090;

/// Writes `ca.pem`, `ca.key` and, for each node, `NAME.pem` and `NAME.key`.
pub(crate) fn write(dir: &Path, nodes: &[(String, IpAddr)]) {
    let key = KeyPair::generate().unwrap();
    fs::write(dir.join("ca.pem"), ca_params().self_signed(&key).unwrap().pem()).unwrap();
    fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
    for (name, address) in nodes {
        issue(dir, name, *address, EXPIRY_YEAR);
    }
}

/// Issues another certificate for a node from the existing CA, valid until the end of that year.
pub(crate) fn issue(dir: &Path, name: &str, address: IpAddr, year: i32) {
    let key = KeyPair::from_pem(&fs::read_to_string(dir.join("ca.key")).unwrap()).unwrap();
    let ca = Issuer::new(ca_params(), key);
    let mut params = CertificateParams::default();
    let uri = format!("konsul://node/{name}");
    params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap()), SanType::IpAddress(address)];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_after = rcgen::date_time_ymd(year, 12, 31);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &ca).unwrap();
    fs::write(dir.join(format!("{name}.pem")), certificate.pem()).unwrap();
    let path = dir.join(format!("{name}.key"));
    fs::write(&path, key.serialize_pem()).unwrap();
    // A node warns of key files that other users can read.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "test authority");
    params
}
