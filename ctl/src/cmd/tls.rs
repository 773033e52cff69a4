//! `konsulctl tls`: creates certificates for nodes that get none from another CA.
//!
//! The URI `konsul://node/NAME` in its certificate identifies a node.  Keys are never printed and never overwritten.

use crate::{context::Context, exit::Exit, file::read_any_encoding};
use anyhow::Context as _;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType, date_time_ymd,
};
use std::{
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// A certificate is valid from up to this long before its creation, but at most for as long as it is valid afterwards. The clocks of hosts
/// differ, and one may have been ahead when the certificate was made.
const BACKDATE_PERIOD_MAX: Duration = Duration::from_secs(30 * DAY_S);
const DAY_S: u64 = 24 * 3600;
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

/// `konsulctl tls …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum TlsCommand {
    /// Create a certificate authority: ca.pem and ca-key.pem
    Ca(CreateCaArgs),
    /// Create a node's certificate: NAME.pem and NAME-key.pem
    Node(NodeCertificateArgs),
}

/// `konsulctl tls ca`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Do not store ca-key.pem on the nodes: with this key, anyone can create certificates for new \
                        nodes.\n\n\
                        Examples:\n  konsulctl tls ca --dir pki --name 'Konsul production'")]
pub(crate) struct CreateCaArgs {
    /// Directory for the files; it is created if it does not exist
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    /// Name of the CA
    #[arg(long, default_value = "Konsul CA", value_name = "N")]
    name: String,
    /// How long it is valid
    #[arg(long, default_value_t = 3650, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
}

/// `konsulctl tls node`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  konsulctl tls node --name n1 --dir pki --san n1.example.org --san 10.0.0.1")]
pub(crate) struct NodeCertificateArgs {
    /// Name of the node, as in its configuration
    #[arg(long, value_parser = parse_node_name)]
    name: String,
    /// Directory for the files; it is created if it does not exist
    #[arg(long, default_value = ".", value_name = "D")]
    dir: PathBuf,
    /// CA certificate [default: ca.pem in the directory]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// CA key [default: ca-key.pem beside its certificate]
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
    /// Another DNS name or address of the node; may be repeated
    #[arg(long, value_name = "DNS|IP")]
    san: Vec<String>,
    /// How long it is valid
    #[arg(long, default_value_t = 365, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
}

/// Accepts a name that is valid in a file name, a DNS name and a URI.
fn parse_node_name(text: &str) -> Result<String, String> {
    let ok = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts && text.len() <= 63 && text.chars().all(ok) {
        return Ok(text.to_owned());
    }
    Err("a node's name has 1 to 63 letters, digits, '-', '_' and '.', and starts with a letter or digit".to_owned())
}

pub(crate) fn run(tls: &TlsCommand, context: &Context) -> anyhow::Result<Exit> {
    match tls {
        TlsCommand::Ca(ca) => run_ca(ca, context),
        TlsCommand::Node(node) => run_node(node, context),
    }
}

fn run_ca(ca: &CreateCaArgs, context: &Context) -> anyhow::Result<Exit> {
    let mut params = certificate_params(&ca.name, ca.days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("create the CA key")?;
    let certificate = params.self_signed(&key).context("sign the CA certificate")?;
    let files = CertificateFiles::in_dir(&ca.dir, "ca")?;
    files.write(&certificate.pem(), &key)?;
    context.output.print_result(&files.summary(None), || {
        format!("created {} and {}", files.certificate.display(), files.key.display())
    })
}

fn run_node(node: &NodeCertificateArgs, context: &Context) -> anyhow::Result<Exit> {
    let ca_path = node.ca.clone().unwrap_or_else(|| node.dir.join("ca.pem"));
    let key_path = node.ca_key.clone().unwrap_or_else(|| ca_path.with_file_name("ca-key.pem"));
    let issuer = load_signing_ca(&ca_path, &key_path)?;
    let mut params = certificate_params(&node.name, node.days)?;
    params.subject_alt_names = subject_alt_names(node)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).context("make the node's key")?;
    let certificate = params.signed_by(&key, &issuer).context("sign the node's certificate")?;
    let files = CertificateFiles::in_dir(&node.dir, &node.name)?;
    files.write(&certificate.pem(), &key)?;
    context.output.print_result(&files.summary(Some(&ca_path)), || {
        format!(
            "created {cert} and {key}; for the configuration of {name}:\n\n\
             [tls]\nca_file = {}\ncert_file = {}\nkey_file = {}",
            toml_string(&ca_path),
            toml_string(&files.certificate),
            toml_string(&files.key),
            cert = absolute(&files.certificate).display(),
            key = absolute(&files.key).display(),
            name = node.name
        )
    })
}

fn load_signing_ca(ca: &Path, key: &Path) -> anyhow::Result<Issuer<'static, KeyPair>> {
    let hint = "create a CA with `konsulctl tls ca`, or specify one with --ca and --ca-key";
    let read = |path: &Path| read_any_encoding(path).with_context(|| format!("read {}; {hint}", path.display()));
    let ca_pem = read(ca)?;
    let key_pem = read(key)?;
    let key_pair = KeyPair::from_pem(&key_pem).with_context(|| format!("{} is not a key", key.display()))?;
    Issuer::from_ca_cert_pem(&ca_pem, key_pair).with_context(|| format!("{} is not a certificate", ca.display()))
}

fn certificate_params(name: &str, days: u32) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock of this host is before 1970")?;
    // Certificates have a resolution of one second.
    let now = Duration::from_secs(now.as_secs());
    let life = Duration::from_secs(u64::from(days) * DAY_S);
    params.not_before = date_time_ymd(1970, 1, 1) + now.saturating_sub(BACKDATE_PERIOD_MAX.min(life));
    params.not_after = date_time_ymd(1970, 1, 1) + now + life;
    Ok(params)
}

fn subject_alt_names(node: &NodeCertificateArgs) -> anyhow::Result<Vec<SanType>> {
    let uri = format!("konsul://node/{}", node.name);
    let mut names = vec![
        dns_alt_name(&node.name)?,
        SanType::URI(uri.as_str().try_into().context("form the node's URI")?),
        SanType::IpAddress(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        SanType::IpAddress(IpAddr::V6(Ipv6Addr::LOCALHOST)),
        dns_alt_name("localhost")?,
    ];
    for san in &node.san {
        let name = match san.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => dns_alt_name(san)?,
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

fn dns_alt_name(name: &str) -> anyhow::Result<SanType> {
    Ok(SanType::DnsName(name.try_into().with_context(|| format!("'{name}' is not a DNS name"))?))
}

/// A certificate and its key.
struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
}

/// The output of `--json`.
#[derive(serde::Serialize)]
struct WrittenFiles {
    cert_file: PathBuf,
    key_file: PathBuf,
    ca_file: Option<PathBuf>,
}

impl CertificateFiles {
    fn in_dir(dir: &Path, name: &str) -> anyhow::Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
        Ok(Self { certificate: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}-key.pem")) })
    }

    /// Writes the key first. A key without a certificate is harmless, and is detected at the next attempt.
    fn write(&self, certificate: &str, key: &KeyPair) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.certificate.exists(),
            "{} exists already; move it away to create a new one",
            self.certificate.display()
        );
        write_new(&self.key, key.serialize_pem().as_bytes(), KEY_MODE)?;
        write_new(&self.certificate, certificate.as_bytes(), CERTIFICATE_MODE)
    }

    fn summary(&self, ca: Option<&Path>) -> WrittenFiles {
        WrittenFiles {
            cert_file: absolute(&self.certificate),
            key_file: absolute(&self.key),
            ca_file: ca.map(absolute),
        }
    }
}

/// Returns the absolute path as a value of the configuration.
fn toml_string(path: &Path) -> toml::Value {
    toml::Value::from(absolute(path).display().to_string())
}

/// Returns an absolute path, because the configuration is read in another directory.
fn absolute(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    let shown = path.display();
    let mut options = fs::OpenOptions::new();
    let opened = options.write(true).create_new(true).mode(mode).open(path);
    let mut file = opened.map_err(|e| match e.kind() {
        std::io::ErrorKind::AlreadyExists => {
            anyhow::anyhow!("{shown} exists already; move it away to create a new one")
        }
        _ => anyhow::Error::new(e).context(format!("create {shown}")),
    })?;
    file.write_all(bytes).and_then(|()| file.sync_all()).with_context(|| format!("write {shown}"))
}
