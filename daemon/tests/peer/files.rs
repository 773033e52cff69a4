//! Unusable certificate files: the error names the file and a remedy.

use crate::peer::certs::TestCa;
use crate::peer::fake::{Server, client_identity, connect_as};
use bytes::Bytes;
use konsul_replication::peer::Transport;
use konsul_replication::tls::{PeerTls, TlsConfig, TlsError};
use std::time::Duration;

#[test]
fn each_unusable_certificate_file_is_reported_with_its_own_error() {
    let ca = TestCa::new();
    let good = ca.config("alpha");
    let refused = |config: TlsConfig| PeerTls::open(config).unwrap_err();

    let error = refused(TlsConfig { cert_file: ca.path("absent.pem"), ..good.clone() });
    assert!(matches!(error, TlsError::Read { .. }) && error.to_string().contains("absent.pem"), "{error}");

    std::fs::write(ca.path("text.pem"), "no certificate").unwrap();
    let error = refused(TlsConfig { ca_file: ca.path("text.pem"), ..good.clone() });
    assert!(matches!(error, TlsError::MissingPemBlock { .. }) && error.to_string().contains("text.pem"), "{error}");
    let error = refused(TlsConfig { key_file: ca.path("text.pem"), ..good.clone() });
    assert!(matches!(error, TlsError::MissingPemBlock { block: "PRIVATE KEY", .. }), "{error}");

    std::fs::write(ca.path("cut.pem"), "-----BEGIN CERTIFICATE-----\nAAAA").unwrap();
    let error = refused(TlsConfig { cert_file: ca.path("cut.pem"), ..good.clone() });
    assert!(matches!(error, TlsError::NotPem { .. }), "{error}");

    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    std::fs::write(ca.path("encrypted.key"), encrypted).unwrap();
    let error = refused(TlsConfig { key_file: ca.path("encrypted.key"), ..good.clone() });
    assert!(matches!(error, TlsError::EncryptedKey { .. }) && error.to_string().contains("encrypted.key"), "{error}");

    let error = refused(TlsConfig { key_file: ca.config("beta").key_file, ..good.clone() });
    assert!(matches!(error, TlsError::KeyMismatch { .. }) && error.to_string().contains("beta.key"), "{error}");

    let mut params = TestCa::params(&["konsul://node/old"]);
    params.not_before = rcgen::date_time_ymd(2019, 1, 1);
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let error = refused(ca.issue("old", &params));
    assert!(matches!(error, TlsError::Expired { .. }) && error.to_string().contains("2020"), "{error}");

    let mut params = TestCa::params(&["konsul://node/ca"]);
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let error = PeerTls::open_for_host(ca.issue("with-ca-flag", &params), "ca").unwrap_err();
    assert!(matches!(error, TlsError::UnverifiableChain { .. }), "{error}");

    for uris in [&[][..], &["konsul://node/"], &["https://node/a"], &["konsul://node/a", "konsul://node/b"]] {
        let error = refused(ca.issue("unnamed", &TestCa::params(uris)));
        assert!(matches!(error, TlsError::NoNodeName { .. }), "{uris:?}: {error}");
    }
}

#[test]
fn a_dns_name_is_enough_only_for_the_host_with_that_name_and_only_with_join_tokens() {
    let ca = TestCa::new();
    let static_peer = ca.tls("alpha");
    let mut params = TestCa::params(&[]);
    params.subject_alt_names = vec![rcgen::SanType::DnsName("alpha".try_into().unwrap())];
    let files = ca.issue("alpha", &params);
    let host = PeerTls::open_for_host(files.clone(), "alpha").unwrap();
    host.stage(files.clone()).unwrap();
    let refusal = PeerTls::open_for_host(files.clone(), "beta").unwrap_err().to_string();
    assert!(refusal.contains("is for alpha, but this node is beta"), "{refusal}");
    for refused in [PeerTls::open(files.clone()).map(drop), static_peer.stage(files).map(drop)] {
        assert!(matches!(refused, Err(TlsError::NoNodeName { .. })), "{refused:?}");
    }
}

#[test]
fn certificate_files_saved_by_windows_editors_are_readable() {
    let ca = TestCa::new();
    let good = ca.config("alpha");
    for utf16 in [false, true] {
        let saved = |path: &std::path::Path| {
            let text = format!("\u{feff}{}\r\n", std::fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
            let bytes =
                if utf16 { text.encode_utf16().flat_map(u16::to_le_bytes).collect() } else { text.into_bytes() };
            let copy = std::path::PathBuf::from(format!("{}.saved", path.display()));
            std::fs::write(&copy, bytes).unwrap();
            copy
        };
        let (cert_file, key_file, ca_file) = (saved(&good.cert_file), saved(&good.key_file), saved(&good.ca_file));
        PeerTls::open(TlsConfig { cert_file, key_file, ca_file, ..good.clone() }).unwrap();
    }
}

#[test]
fn no_certificate_of_concatenated_files_is_lost() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let good = ca.config("alpha");
    let [first, second] = [other.config("alpha").ca_file, good.ca_file.clone()].map(std::fs::read_to_string);
    let (first, second) = (first.unwrap(), second.unwrap());
    for joint in ["", "\n\u{feff}"] {
        let ca_file = ca.path("joined.pem");
        std::fs::write(&ca_file, format!("{}{joint}{second}", first.trim_end())).unwrap();
        let tls = PeerTls::open(TlsConfig { ca_file, ..good.clone() }).unwrap();
        assert_eq!(tls.file_credentials().unwrap().roots.len(), 2, "{joint:?}");
    }
}

#[test]
fn check_config_reads_the_certificate_files() {
    let authority = TestCa::new();
    let (good, other) = (authority.config("alpha"), authority.config("beta"));
    let credential = std::path::PathBuf::from("/run/credentials/absent.service/key");
    let indented = authority.path("indented.pem");
    let [own, ca] = [&good.cert_file, &good.ca_file].map(|path| std::fs::read_to_string(path).unwrap());
    std::fs::write(&indented, format!("{own}  {}", ca.replace('\n', "\n  "))).unwrap();
    let stranger = TestCa::new();
    let foreign = stranger.config("alpha");
    let table = [
        (&good.cert_file, &good.key_file, 0, ""),
        (&indented, &good.key_file, 0, "is skipped"),
        (&authority.path("absent.pem"), &good.key_file, 2, "absent.pem"),
        (&good.cert_file, &other.key_file, 2, "does not belong to certificate"),
        (&good.cert_file, &credential, 0, "were not checked"),
    ];
    let peers = "peers = [{ id = 1, name = 'alpha', rpc = '127.0.0.1:8300' }]";
    let nodes = format!("[cluster]\n{peers}\n[tls]\nca_file = {:?}", good.ca_file);
    let of_nodes = [
        (&other.cert_file, &other.key_file, 2, "belongs to node beta"),
        (&foreign.cert_file, &foreign.key_file, 2, "is not signed"),
    ];
    let https = table.map(|row| ("[https]\nlisten = ['127.0.0.1:8501']", row));
    let tls = table.into_iter().chain(of_nodes).map(|row| (nodes.as_str(), row));
    for (section, (cert, key, code, words)) in tls.chain(https) {
        let file = authority.path("konsul.toml");
        let text = format!("[node]\nname = 'alpha'\n{section}\ncert_file = {cert:?}\nkey_file = {key:?}\n");
        std::fs::write(&file, text).unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_konsuld"));
        let output = command.env_clear().arg("--config").arg(file).arg("--check-config").output().unwrap();
        let is_named = String::from_utf8_lossy(&output.stderr).contains(words);
        assert!(output.status.code() == Some(code) && is_named, "{section}: {output:?}");
    }
}

#[tokio::test]
async fn a_reload_uses_renewed_certificate_files_and_ignores_invalid_ones() {
    let ca = TestCa::new();
    let tls = ca.tls("alpha");
    let server = Server::start(Transport::Tls(tls.clone())).await;
    let cert_file = ca.path("alpha.pem");
    std::fs::write(&cert_file, "damaged").unwrap();
    let reload = || tls.stage(tls.file_config().unwrap()).map(|fresh| tls.activate(fresh));
    assert!(matches!(reload(), Err(TlsError::MissingPemBlock { .. })));
    let call = |name: &'static str, id| {
        let pool = connect_as(
            Transport::Tls(ca.tls(name)),
            konsul_replication::peer::LocalIdentity { node_id: id, name: name.to_owned(), ..client_identity() },
        );
        let info = server.info.clone();
        async move { pool.call(1, &info, Bytes::from_static(b"hi"), Duration::from_secs(30)).await }
    };
    call("beta", 2).await.unwrap();
    // These files belong to another node, so peers would reject this one.
    ca.issue("alpha", &TestCa::params(&["konsul://node/omega"]));
    let error = reload().unwrap_err();
    assert!(matches!(error, TlsError::WrongNodeName { .. }) && error.to_string().contains("omega"), "{error}");
    assert_eq!(tls.name().as_deref(), Some("alpha"));
    ca.issue("alpha", &TestCa::params(&["konsul://node/alpha"]));
    let before = tls.file_credentials().unwrap().leaf();
    assert!(reload().unwrap() && !reload().unwrap(), "new once");
    assert_ne!(tls.file_credentials().unwrap().leaf(), before);
    call("gamma", 3).await.unwrap();
}
