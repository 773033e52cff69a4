//! Runs each type of check against a server that the test starts.

use super::*;
use crate::checks::definition::{HttpProbe, Thresholds};
use bytes::Bytes;
use hyper::{Response, StatusCode};
use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};

fn job(probe: Probe) -> Job {
    Job {
        probe,
        interval: Duration::from_secs(1),
        timeout: Duration::from_secs(5),
        thresholds: Thresholds::default(),
        deregister_after: Duration::ZERO,
        output_bytes_max: 4096,
        is_part_of_service: false,
        is_from_other_host: false,
    }
}

async fn probe_result(job: Job) -> (CheckStatus, String) {
    probe_result_with(job, &CheckTls::default()).await
}

async fn probe_result_with(job: Job, files: &CheckTls) -> (CheckStatus, String) {
    let found = run_probe(&job, &SystemdClient::default(), files).await.expect("this type of check looks").unwrap();
    (found.status, found.output)
}

fn http(url: String) -> HttpProbe {
    HttpProbe {
        url,
        method: "GET".to_owned(),
        header: BTreeMap::new(),
        body: String::new(),
        tls_skip_verify: false,
        tls_server_name: String::new(),
        disable_redirects: false,
        expected_status: None,
    }
}

#[tokio::test]
async fn an_http_check_passes_on_status_200_despite_malformed_headers_and_an_endless_body() {
    let address = serve(|mut stream| async move {
        let mut request = [0; 4096];
        let length = stream.read(&mut request).await.unwrap();
        let request = String::from_utf8_lossy(&request[..length]).into_owned();
        let headers: String = (0..150).map(|n| format!("x-{n}: y\r\n")).collect();
        let head = format!(
            "HTTP/1.1 200 OK\r\n{headers}odd name: x\r\nspace : x\r\n\r\n{}\n",
            request.lines().next().unwrap()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        // The body never ends.
        while stream.write_all(b".").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    for (path, sent) in [("?x=1", "GET /?x=1 "), ("/{a} ä#b", "GET /%7Ba%7D%20%C3%A4 ")] {
        let job = job(Probe::Http(Box::new(http(format!("http://{address}{path}")))));
        let (status, output) = probe_result(Job { timeout: Duration::from_millis(500), ..job }).await;
        assert!(status == CheckStatus::Passing && output.contains(sent), "{path}: {status:?} {output}");
    }
}

#[tokio::test]
async fn an_http_check_is_critical_if_the_body_of_its_response_does_not_arrive() {
    for (rest, stays_open) in [
        ("Content-Length: 10\r\n\r\n", true),
        ("Content-Length: 10\r\n\r\nhalf", false),
        ("Transfer-Encoding: chunked\r\n\r\n1\r\nx\r\n", true),
        ("\r\n", true),
    ] {
        let address = serve(move |mut stream| async move {
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await.unwrap();
            if stays_open {
                drop(stream.read(&mut [0]).await);
            }
        })
        .await;
        let job = job(Probe::Http(Box::new(http(format!("http://{address}/")))));
        let (status, output) = probe_result(Job { timeout: Duration::from_millis(500), ..job }).await;
        assert_eq!(status, CheckStatus::Critical, "{rest:?}: {output}");
    }
}

#[tokio::test]
async fn with_an_expected_status_no_other_one_passes() {
    let address = serve(serve_request).await;
    for (path, expected, status) in [
        ("/secret", 401, CheckStatus::Passing),
        ("/moved", 302, CheckStatus::Passing),
        ("/moved", 200, CheckStatus::Passing),
        ("/busy", 429, CheckStatus::Passing),
        ("/busy", 401, CheckStatus::Warning),
        ("/ok", 204, CheckStatus::Critical),
    ] {
        let probe = HttpProbe { expected_status: Some(expected), ..http(format!("http://{address}{path}")) };
        let (found, output) = probe_result(job(Probe::Http(Box::new(probe)))).await;
        assert_eq!(found, status, "{path} {expected}: {output}");
    }
}

#[tokio::test]
async fn the_handshake_uses_the_configured_server_name() {
    let (names, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let address = serve(move |stream| {
        let names = names.clone();
        async move {
            let hello =
                tokio_rustls::LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await.unwrap();
            names.send(hello.client_hello().server_name().map(str::to_owned)).unwrap();
        }
    })
    .await;
    let tls = TlsVerification { skip_verify: true, server_name: "grpc.example.org".to_owned() };
    let probes = [
        Probe::Grpc {
            address: address.clone(),
            service: String::new(),
            tls: true,
            tls_skip_verify: true,
            tls_server_name: tls.server_name.clone(),
        },
        Probe::Tcp { address: address.clone(), tls: Some(tls.clone()) },
        Probe::H2Ping { address, tls: Some(tls) },
    ];
    for probe in probes {
        let kind = probe.kind();
        assert_eq!(probe_result(job(probe)).await.0, CheckStatus::Critical, "{kind}: the server ends the connection");
        assert_eq!(seen.recv().await.unwrap().as_deref(), Some("grpc.example.org"), "{kind}");
    }
}

#[test]
fn running_out_of_file_descriptors_makes_a_probe_unavailable_instead_of_critical() {
    let of = |errno: Errno| critical_or_exhausted(&io::Error::from_raw_os_error(errno.raw_os_error()), "x".to_owned());
    assert_eq!(of(Errno::MFILE), Err(ProbeResourcesExhausted("x".to_owned())));
    assert_eq!(of(Errno::CONNREFUSED), Ok(CheckResult::critical("x")));
}

/// Answers one request. The body is the first line of the request, and the path selects the status.
async fn serve_request(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut request = Vec::new();
    while !request.windows(4).any(|end| end == b"\r\n\r\n") {
        if stream.read_buf(&mut request).await.unwrap_or(0) == 0 {
            return;
        }
    }
    let request = String::from_utf8(request).unwrap();
    let path = request.split(' ').nth(1).unwrap().to_owned();
    let head = match path.as_str() {
        "/moved" => "302 Found\r\nLocation: /ok".to_owned(),
        "/round" => "307 Temporary Redirect\r\nLocation: round".to_owned(),
        "/ok" if !request.to_lowercase().contains("connection: close") => "400 Bad Request".to_owned(),
        "/busy" => "429 Too Many Requests".to_owned(),
        "/broken" => "500 Internal Server Error".to_owned(),
        // "user" and "pass:word".
        "/secret" if !request.contains("Basic dXNlcjpwYXNzOndvcmQ=") => "401 Unauthorized".to_owned(),
        _ => "200 OK".to_owned(),
    };
    let agent = request.lines().find(|line| line.to_lowercase().starts_with("user-agent")).unwrap_or_default();
    let body = format!("{} {agent}", request.lines().next().unwrap());
    let text = format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    stream.write_all(text.as_bytes()).await.unwrap();
}

/// Starts a server that handles each connection with `each`, and returns its address.
async fn serve<F>(each: impl Fn(tokio::net::TcpStream) -> F + Send + Sync + 'static) -> String
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            tokio::spawn(each(listener.accept().await.unwrap().0));
        }
    });
    address
}

#[tokio::test]
async fn http_is_judged_by_its_status_code_after_redirects() {
    let address = serve(serve_request).await;
    let table = [
        ("/ok", CheckStatus::Passing, "200 OK Output: GET /ok HTTP/1.1 user-agent: Consul Health Check"),
        ("/moved", CheckStatus::Passing, "Output: GET /ok"),
        ("/busy", CheckStatus::Warning, "429 Too Many Requests"),
        ("/broken", CheckStatus::Critical, "500 Internal Server Error"),
        ("/round", CheckStatus::Critical, "stopped after 10 redirects"),
    ];
    for (path, status, text) in table {
        let (is, output) = probe_result(job(Probe::Http(Box::new(http(format!("http://{address}{path}")))))).await;
        assert!(is == status && output.contains(text), "{path}: {is:?} {output}");
    }
    let unfollowed = HttpProbe { disable_redirects: true, ..http(format!("http://{address}/moved")) };
    assert_eq!(probe_result(job(Probe::Http(Box::new(unfollowed)))).await.0, CheckStatus::Critical);
    let posted = HttpProbe { method: "POST".to_owned(), body: "x".to_owned(), ..http(format!("http://{address}/ok")) };
    assert!(probe_result(job(Probe::Http(Box::new(posted)))).await.1.contains("Output: POST /ok"));
    let secret =
        probe_result(job(Probe::Http(Box::new(http(format!("http://user:pass%3Aword@{address}/secret")))))).await;
    assert_eq!(secret.0, CheckStatus::Passing, "{}", secret.1);
    let wrong = probe_result(job(Probe::Http(Box::new(http("gopher://x".to_owned()))))).await;
    assert_eq!(wrong, (CheckStatus::Critical, "\"gopher://x\" is not an http or https URL".to_owned()));
}

#[tokio::test]
async fn https_needs_a_trusted_certificate_unless_verification_is_off() {
    let key = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let private = rustls::pki_types::PrivateKeyDer::try_from(key.signing_key.serialize_der()).unwrap();
    let provider = konsul_replication::tls::crypto_provider();
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_no_client_auth().with_single_cert(vec![key.cert.der().clone()], private).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let address = serve(move |stream| {
        let acceptor = acceptor.clone();
        async move {
            if let Ok(stream) = acceptor.accept(stream).await {
                serve_request(stream).await;
            }
        }
    })
    .await;
    let probe = http(format!("https://{address}/ok"));
    assert_eq!(probe_result(job(Probe::Http(Box::new(probe.clone())))).await.0, CheckStatus::Critical);
    let believed = HttpProbe { tls_skip_verify: true, ..probe };
    assert_eq!(probe_result(job(Probe::Http(Box::new(believed)))).await.0, CheckStatus::Passing);
}

#[tokio::test]
async fn a_server_that_requires_a_client_certificate_gets_the_configured_one() {
    let provider = konsul_replication::tls::crypto_provider();
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let client = rcgen::generate_simple_self_signed(["checks".to_owned()]).unwrap();
    let mut clients = rustls::RootCertStore::empty();
    clients.add(client.cert.der().clone()).unwrap();
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(clients.into(), Arc::clone(&provider));
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_client_cert_verifier(verifier.build().unwrap());
    let key = own.signing_key.serialize_der().try_into().unwrap();
    let config = config.with_single_cert(vec![own.cert.der().clone()], key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let address = serve(move |stream| {
        let accepted = acceptor.accept(stream);
        async move {
            if let Ok(stream) = accepted.await {
                serve_request(stream).await;
            }
        }
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let [ca_file, cert_file, key_file] = ["ca.pem", "checks.pem", "checks.key"].map(|name| dir.path().join(name));
    std::fs::write(&ca_file, own.cert.pem()).unwrap();
    std::fs::write(&cert_file, client.cert.pem()).unwrap();
    let check = || job(Probe::Http(Box::new(http(format!("https://{address}/ok")))));
    let anonymous = CheckTls { client: None, ca_file: Some(ca_file) };
    assert_eq!(probe_result_with(check(), &anonymous).await.0, CheckStatus::Critical);
    let files = CheckTls {
        client: Some(konsul_replication::tls::CertAndKeyFiles { cert_file, key_file: key_file.clone() }),
        ..anonymous
    };
    let (status, output) = probe_result_with(check(), &files).await;
    assert!(status == CheckStatus::Critical && output.contains("checks.key"), "the missing file is named: {output}");
    std::fs::write(&key_file, client.signing_key.serialize_pem()).unwrap();
    let (status, output) = probe_result_with(check(), &files).await;
    assert_eq!(status, CheckStatus::Passing, "{output}");
}

#[tokio::test]
async fn tcp_passes_while_a_server_listens() {
    // No other test takes the closed port at this address.
    let listener = TcpListener::bind("127.0.1.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let tcp = || job(Probe::Tcp { address: address.clone(), tls: None });
    assert_eq!(probe_result(tcp()).await, (CheckStatus::Passing, format!("TCP connect {address}: Success")));
    drop(listener);
    assert_eq!(probe_result(tcp()).await.0, CheckStatus::Critical);
}

#[tokio::test]
async fn udp_passes_unless_it_is_refused() {
    let socket = UdpSocket::bind("127.0.1.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let udp = || Job { timeout: Duration::from_millis(200), ..job(Probe::Udp { address: address.clone() }) };
    assert_eq!(probe_result(udp()).await.0, CheckStatus::Passing, "a silent server");
    drop(socket);
    assert_eq!(probe_result(udp()).await.0, CheckStatus::Critical);
}

#[tokio::test]
async fn a_silent_server_is_critical_after_the_timeout() {
    let address = serve(|stream| async move {
        tokio::time::sleep(Duration::from_secs(60)).await;
        drop(stream);
    })
    .await;
    let probe = Probe::Http(Box::new(http(format!("http://{address}/"))));
    let job = Job { timeout: Duration::from_millis(100), ..job(probe) };
    assert_eq!(probe_result(job).await, (CheckStatus::Critical, "Timed out (100ms) running check".to_owned()));
}

/// A health service that reports "up" as serving and "down" as not serving, and knows no other service.
async fn grpc_health(stream: tokio::net::TcpStream) {
    let mut connection = h2::server::handshake(stream).await.unwrap();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
        tokio::spawn(async move {
            let mut body = request.into_body();
            let message = body.data().await.unwrap().unwrap();
            let (status, code): (&[u8], _) = match &message[5..] {
                b"" | b"\x0a\x02up" => (&[0, 0, 0, 0, 2, 8, 1], "0"),
                b"\x0a\x04down" => (&[0, 0, 0, 0, 2, 8, 2], "0"),
                _ => (&[], "5"),
            };
            let head = Response::builder().status(StatusCode::OK).header("content-type", "application/grpc");
            let mut stream = respond.send_response(head.body(()).unwrap(), false).unwrap();
            stream.send_data(Bytes::copy_from_slice(status), false).unwrap();
            let mut trailers = hyper::HeaderMap::new();
            trailers.insert("grpc-status", code.parse().unwrap());
            stream.send_trailers(trailers).unwrap();
        });
    }
}

#[tokio::test]
async fn grpc_passes_if_the_health_service_reports_serving() {
    let address = serve(grpc_health).await;
    let table = [
        ("", CheckStatus::Passing, "success"),
        ("up", CheckStatus::Passing, "/up: success"),
        ("down", CheckStatus::Critical, "NOT_SERVING"),
        ("none", CheckStatus::Critical, "code 5"),
    ];
    for (service, status, text) in table {
        let service = service.to_owned();
        let probe = Probe::Grpc {
            address: address.clone(),
            service,
            tls: false,
            tls_skip_verify: false,
            tls_server_name: String::new(),
        };
        let (is, output) = probe_result(job(probe)).await;
        assert!(is == status && output.contains(text), "{is:?} {output}");
    }
}

#[tokio::test]
async fn a_script_is_judged_by_its_exit_code_and_killed_when_it_takes_too_long() {
    let script = |text: &str| job(Probe::Script { args: ["/bin/sh", "-c", text].map(str::to_owned).into() });
    assert_eq!(probe_result(script("echo out; echo err >&2")).await, (CheckStatus::Passing, "out\nerr\n".to_owned()));
    assert_eq!(probe_result(script("echo hi; exit 1")).await, (CheckStatus::Warning, "hi\n".to_owned()));
    assert_eq!(probe_result(script("exit 2")).await.0, CheckStatus::Critical);
    let (status, output) = probe_result(script("head -c 5000 /dev/zero | tr '\\0' x")).await;
    assert_eq!(status, CheckStatus::Passing);
    assert!(output.starts_with("Captured 4096 of 5000 bytes\n...\nxxx"), "{output}");
    let slow = Job { timeout: Duration::from_millis(300), ..script("echo begun; sleep 60 & wait") };
    let expected = "Timed out (300ms) running check\n\nbegun\n";
    assert_eq!(probe_result(slow).await, (CheckStatus::Critical, expected.to_owned()));
    let none = probe_result(job(Probe::Script { args: vec!["/nonexistent".to_owned()] })).await;
    assert!(none.0 == CheckStatus::Critical && none.1.starts_with("run /nonexistent: "), "{none:?}");
}

#[tokio::test]
async fn a_redirected_request_takes_its_host_header_and_credentials_from_the_new_url() {
    let target = serve(|mut stream| async move {
        let mut request = [0; 4096];
        let length = stream.read(&mut request).await.unwrap();
        stream.write_all(&[b"HTTP/1.1 200 OK\r\n\r\n", &request[..length]].concat()).await.unwrap();
    })
    .await;
    let moved = format!("HTTP/1.1 302 Found\r\nLocation: http://u:p@{target}/\r\nContent-Length: 0\r\n\r\n");
    let first = serve(move |mut stream| {
        let moved = moved.clone();
        async move {
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(moved.as_bytes()).await.unwrap();
        }
    })
    .await;
    let (_, output) = probe_result(job(Probe::Http(Box::new(http(format!("http://{first}/")))))).await;
    assert!(output.contains(&format!("host: {target}\r\n")), "{output}");
    assert!(output.contains("authorization: Basic dTpw\r\n"), "{output}");
}

/// Starts a TLS server that presents this certificate and signs with this key, which need not belong together.
async fn serve_tls(certificate: CertificateDer<'static>, key: &rcgen::KeyPair) -> String {
    let provider = konsul_replication::tls::crypto_provider();
    let key = provider.key_provider.load_private_key(key.serialize_der().try_into().unwrap()).unwrap();
    let presented = SingleCertAndKey::from(CertifiedKey::new(vec![certificate], key));
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_no_client_auth().with_cert_resolver(Arc::new(presented));
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    serve(move |stream| {
        let accepted = acceptor.accept(stream);
        async move { drop(accepted.await) }
    })
    .await
}

#[tokio::test]
async fn without_verification_the_certificate_is_not_even_parsed() {
    let address = serve_tls(b"no version of X.509".to_vec().into(), &rcgen::KeyPair::generate().unwrap()).await;
    let tls = Some(TlsVerification { skip_verify: true, server_name: String::new() });
    let (status, output) = probe_result(job(Probe::Tcp { address, tls })).await;
    assert_eq!(status, CheckStatus::Passing, "{output}");
}

#[tokio::test]
async fn a_trusted_self_signed_certificate_is_refused_with_a_wrong_name_or_key_or_after_expiry() {
    let [key, other_key] = [(); 2].map(|()| rcgen::KeyPair::generate().unwrap());
    let certificate = |last_year| {
        let mut params = rcgen::CertificateParams::new(["shop".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        params.self_signed(&key).unwrap().der().clone()
    };
    let [valid, expired, unknown] = [2999, 2001, 2998].map(certificate);
    for (at, (presented, key, name, is_accepted)) in [
        (&valid, &key, "shop", true),
        (&valid, &key, "bank", false),
        (&valid, &other_key, "shop", false),
        (&expired, &key, "shop", false),
        (&unknown, &key, "shop", false),
    ]
    .into_iter()
    .enumerate()
    {
        let stream = tokio::net::TcpStream::connect(serve_tls(presented.clone(), key).await).await.unwrap();
        let trust = konsul_replication::tls::ServerTrust::GivenCas(vec![valid.clone(), expired.clone()]);
        let connected = konsul_replication::tls::connect_to_server(name, stream, trust, b"").await;
        assert_eq!(connected.is_ok(), is_accepted, "case {at}: {:?}", connected.err());
    }
}

#[tokio::test]
async fn a_probe_of_the_ipv6_wildcard_address_reaches_an_ipv4_only_server() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let tls = CheckTls::default();
    Dialer::look_up(None, false, &tls).await.connect(&Address { host: "::".to_owned(), port }).await.unwrap();
}

#[tokio::test]
async fn a_probe_reaches_an_ipv6_only_server_by_localhost_and_by_an_address_with_a_zone() {
    // Some containers have no IPv6.
    let Ok(socket) = UdpSocket::bind("[::1]:0").await else { return };
    let port = socket.local_addr().unwrap().port();
    for host in ["localhost", "[::1%lo]"] {
        let udp = job(Probe::Udp { address: format!("{host}:{port}") });
        let (status, output) = probe_result(Job { timeout: Duration::from_millis(200), ..udp }).await;
        assert_eq!(status, CheckStatus::Passing, "{output}");
    }
}

#[tokio::test]
async fn a_check_from_another_host_does_not_reach_a_loopback_port() {
    let address = serve(serve_request).await;
    let (_, port) = address.rsplit_once(':').unwrap();
    for host in ["127.0.0.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]"] {
        let address = format!("{host}:{port}");
        for probe in [Probe::Http(Box::new(http(format!("http://{address}/ok")))), Probe::Tcp { address, tls: None }] {
            let (status, output) = probe_result(Job { is_from_other_host: true, ..job(probe) }).await;
            assert!(status == CheckStatus::Critical && output.contains("may not probe loopback"), "{host}: {output}");
        }
    }
}

#[test]
fn link_local_addresses_are_only_for_this_host_and_private_ones_are_not() {
    for (address, expected) in
        [("169.254.7.7", true), ("fe80::7", true), ("::1", true), ("10.0.0.7", false), ("fd00::7", false)]
    {
        assert_eq!(connect::is_only_for_this_host(address.parse().unwrap()), expected, "{address}");
    }
}
