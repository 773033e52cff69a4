//! A certificate for an HTTPS port whose own is in no file, as with `auto_encrypt`. Agents have no certificate of Konsul's cluster.

use crate::migration::{
    consul::behavior::SELF_SIGNED_CERT_PATH,
    host::{ports::ClientPort, system::ReadableBy},
};
use anyhow::Context as _;
use rcgen::{CertificateParams, DnType, KeyPair};
use std::{collections::BTreeSet, path::Path};

const SELF_SIGNED_KEY_PATH: &str = "/etc/konsul/tls/consul-self-signed-key.pem";
/// The keys of konsul.toml that name the files.
pub(crate) const CERT_PATH_SETTINGS: [(&str, &str); 2] =
    [("https.cert_file", SELF_SIGNED_CERT_PATH), ("https.key_file", SELF_SIGNED_KEY_PATH)];

/// Returns the path, content and readers of each file. A pair that exists stays, because clients may already trust it.
pub(crate) fn generate_missing_files(
    host: &str,
    datacenter: &str,
    ports: &[ClientPort],
) -> anyhow::Result<Vec<(&'static str, String, ReadableBy)>> {
    if CERT_PATH_SETTINGS.iter().all(|(_, path)| Path::new(path).exists()) {
        return Ok(Vec::new());
    }
    let addresses = ports.iter().map(|port| port.address.ip()).filter(|ip| !ip.is_unspecified());
    let mut names: BTreeSet<String> = addresses.map(|ip| ip.to_string()).collect();
    names.extend(["localhost", "127.0.0.1", "::1", host, &format!("client.{datacenter}.consul")].map(str::to_owned));
    let mut params = CertificateParams::new(Vec::from_iter(names)).context("name the certificate for HTTPS")?;
    params.distinguished_name.push(DnType::CommonName, format!("Konsul on {host}"));
    let key = KeyPair::generate().context("create a key for HTTPS")?;
    let certificate = params.self_signed(&key).context("sign the certificate for HTTPS")?;
    Ok(vec![
        (SELF_SIGNED_KEY_PATH, key.serialize_pem(), ReadableBy::Konsul),
        (SELF_SIGNED_CERT_PATH, certificate.pem(), ReadableBy::All),
    ])
}
