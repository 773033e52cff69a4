//! Archives in buckets of stores that differ from Amazon's. A small fake store on loopback has one peculiarity at a time.

use super::{
    run::{assert_code, konsulctl, stderr, stdout},
    server::Server,
};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{HeaderMap, Request, Response, StatusCode, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use std::{
    collections::BTreeMap,
    convert::Infallible,
    process::Output,
    sync::{Arc, Mutex},
};
use tempfile::TempDir;
use tokio::{net::TcpListener, runtime::Runtime};

/// The difference from Amazon's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Quirk {
    Nothing,
    /// Answers 501 to `If-None-Match`, as Backblaze does.
    NoConditions,
    /// Answers 400 to checksums of single objects, as Backblaze did.
    NoChecksums,
    /// Answers 501 to checksums of parts, as Cloudflare does. In addition, the response to the last request of an upload is lost.
    LosesUploads,
    /// Performs the first write, but answers 503.
    LosesResponses,
    /// Ignores ranges, as `rclone serve s3` does.
    NoRanges,
    /// Refuses everything outside of `konsul/`, as the policy in the manual does.
    OnePrefix,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of the only upload in progress.
    parts: BTreeMap<u32, Vec<u8>>,
    /// The received requests: method, path and query, and whether the request had a checksum.
    requests: Vec<(String, bool)>,
    responses_lost: u32,
}

/// A store with the bucket `backups`. It stops when this value is dropped.
struct Store {
    url: String,
    state: Arc<Mutex<State>>,
    _runtime: Runtime,
}

type HttpResponse = Response<Full<Bytes>>;

fn plain(status: StatusCode, body: impl Into<Bytes>) -> HttpResponse {
    let response = Response::builder().status(status).header("ETag", "\"tag\"");
    let response = response.header("Last-Modified", "Sun, 29 Nov 2026 20:46:44 GMT");
    response.body(Full::from(body.into())).expect("answer")
}

impl Store {
    fn start(quirk: Quirk) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime");
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("bind");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        let state: Arc<Mutex<State>> = Arc::default();
        let shared = state.clone();
        runtime.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.expect("accept");
                let shared = shared.clone();
                tokio::spawn(async move {
                    let service = service_fn(move |request| handle(request, shared.clone(), quirk));
                    // An error is ignored, because the client may close the connection at any time.
                    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        Self { url, state, _runtime: runtime }
    }

    fn with<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.state.lock().expect("lock"))
    }
}

async fn handle(
    request: Request<Incoming>,
    state: Arc<Mutex<State>>,
    quirk: Quirk,
) -> Result<HttpResponse, Infallible> {
    let (mut head, body) = request.into_parts();
    let body = body.collect().await.expect("body").to_bytes().to_vec();
    let (path, query) = (head.uri.path().to_owned(), head.uri.query().unwrap_or("").to_owned());
    let mut state = state.lock().expect("lock");
    let has_checksum = head.headers.keys().any(|name| name.as_str().starts_with("x-amz-checksum"));
    state.requests.push((format!("{} {path}?{query}", head.method), has_checksum));
    let is_part = query.contains("uploads") || query.contains("uploadId");
    let refused = match quirk {
        Quirk::NoConditions if head.headers.contains_key("if-none-match") => Some((
            501,
            "<Error><Message>A header you provided implies functionality that is not implemented</Message></Error>",
        )),
        Quirk::NoChecksums if has_checksum => Some((
            400,
            "<Error><Message>Unsupported header 'x-amz-checksum-sha256' received for this API call.</Message></Error>",
        )),
        Quirk::LosesUploads if has_checksum && is_part => Some((
            501,
            "<Error><Message>Header 'x-amz-checksum-algorithm' with value 'SHA256' not implemented</Message></Error>",
        )),
        Quirk::OnePrefix if !path.starts_with("/backups/konsul/") && !query.contains("prefix=konsul%2F") => {
            Some((403, "<Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>"))
        }
        _ => None,
    };
    if quirk == Quirk::NoRanges {
        head.headers.remove("range");
    }
    if let Some((status, text)) = refused {
        return Ok(plain(StatusCode::from_u16(status).expect("status"), text));
    }
    let objects_before = state.objects.len();
    let mut response = route(&mut state, head.method.as_str(), &path, &query, &head.headers, body);
    let loses = matches!(quirk, Quirk::LosesResponses | Quirk::LosesUploads);
    if loses && state.objects.len() > objects_before && state.responses_lost == 0 {
        state.responses_lost = 1;
        response = plain(StatusCode::SERVICE_UNAVAILABLE, "");
    }
    Ok(response)
}

fn route(state: &mut State, method: &str, path: &str, query: &str, headers: &HeaderMap, body: Vec<u8>) -> HttpResponse {
    let number = |name: &str| -> Option<u32> {
        query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
    };
    match method {
        "POST" if query.contains("uploads") => plain(
            StatusCode::OK,
            "<InitiateMultipartUploadResult><UploadId>u1</UploadId></InitiateMultipartUploadResult>",
        ),
        "PUT" if query.contains("uploadId") => {
            state.parts.insert(number("partNumber").expect("a number"), body);
            plain(StatusCode::OK, "")
        }
        // A completed upload is no longer known.
        "POST" if state.parts.is_empty() => plain(StatusCode::NOT_FOUND, "<Error><Code>NoSuchUpload</Code></Error>"),
        "POST" => {
            let whole = std::mem::take(&mut state.parts).into_values().flatten().collect();
            state.objects.insert(path.to_owned(), whole);
            plain(StatusCode::OK, "<CompleteMultipartUploadResult><ETag>\"tag\"</ETag></CompleteMultipartUploadResult>")
        }
        "PUT" if headers.contains_key("if-none-match") && state.objects.contains_key(path) => {
            plain(StatusCode::PRECONDITION_FAILED, "")
        }
        "PUT" => {
            state.objects.insert(path.to_owned(), body);
            plain(StatusCode::OK, "")
        }
        "DELETE" if query.contains("uploadId") => {
            state.parts.clear();
            plain(StatusCode::NO_CONTENT, "")
        }
        "DELETE" => {
            let was_there = state.objects.remove(path).is_some();
            plain(if was_there { StatusCode::NO_CONTENT } else { StatusCode::NOT_FOUND }, "")
        }
        "GET" if query.contains("list-type") => {
            let entry = |(path, bytes): (&String, &Vec<u8>)| {
                format!(
                    "<Contents><Key>{}</Key><Size>{}</Size><ETag>\"tag\"</ETag>\
                     <LastModified>2026-11-29T20:46:44.000Z</LastModified></Contents>",
                    path.trim_start_matches("/backups/"),
                    bytes.len()
                )
            };
            let entries: String = state.objects.iter().map(entry).collect();
            plain(StatusCode::OK, format!("<ListBucketResult>{entries}</ListBucketResult>"))
        }
        "GET" | "HEAD" => match state.objects.get(path) {
            Some(bytes) => read(bytes, headers),
            None => plain(StatusCode::NOT_FOUND, ""),
        },
        _ => plain(StatusCode::NOT_IMPLEMENTED, ""),
    }
}

fn read(bytes: &[u8], headers: &HeaderMap) -> HttpResponse {
    let Some(range) = headers.get("range") else { return plain(StatusCode::OK, bytes.to_vec()) };
    let range = range.to_str().expect("text").trim_start_matches("bytes=");
    let (from, to) = range.split_once('-').expect("a range");
    let (from, to): (usize, usize) = (from.parse().expect("from"), to.parse().expect("to"));
    let mut response = plain(StatusCode::PARTIAL_CONTENT, bytes[from..=to].to_vec());
    let reported = format!("bytes {from}-{to}/{}", bytes.len()).parse().expect("a header");
    response.headers_mut().insert("content-range", reported);
    response
}

/// A Konsul server with this archive, and a bucket for it.
struct Fixture {
    server: Server,
    store: Store,
    dir: TempDir,
}

impl Fixture {
    fn new(quirk: Quirk, archive: Vec<u8>) -> Self {
        let server = Server::start();
        server.with(|s| s.archive = archive);
        Self { server, store: Store::start(quirk), dir: tempfile::tempdir().expect("directory") }
    }

    fn run(&self, args: &[&str]) -> Output {
        let mut command = konsulctl(&self.server, self.dir.path());
        let names = std::env::vars_os().map(|(name, _)| name);
        names.filter(|name| name.to_string_lossy().starts_with("AWS_")).for_each(|name| {
            command.env_remove(name);
        });
        // The variables set everything, so that the program looks up no key, region or instance metadata.
        let variables = [
            ("AWS_ENDPOINT_URL", self.store.url.as_str()),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ];
        command.envs(variables).args(args).output().expect("run konsulctl")
    }
}

const SAVE: [&str; 4] = ["snapshot", "save", "--to", "s3://backups/konsul"];

#[test]
fn an_archive_is_saved_to_stores_that_lack_s3_features() {
    let writes = |scene: &Fixture| -> Vec<bool> {
        let is_write = |(request, _): &&(String, bool)| request.starts_with("PUT ") || request.starts_with("POST ");
        scene.store.with(|s| s.requests.iter().filter(is_write).map(|(_, has_checksum)| *has_checksum).collect())
    };
    // For each write, whether it had a checksum. The last write is the accepted one.
    for (quirk, expected) in [
        (Quirk::Nothing, vec![true]),
        (Quirk::NoRanges, vec![true]),
        (Quirk::NoConditions, vec![true, true]),
        (Quirk::NoChecksums, vec![true, false]),
        (Quirk::LosesResponses, vec![true, true]),
    ] {
        let scene = Fixture::new(quirk, b"an archive".to_vec());
        let output = scene.run(&SAVE);
        assert_code(&output, 0);
        assert_eq!(writes(&scene), expected, "{quirk:?}");
        let objects: Vec<Vec<u8>> = scene.store.with(|s| s.objects.values().cloned().collect());
        assert_eq!(objects, [b"an archive"], "{quirk:?}");
        let text = stderr(&output);
        assert_eq!(text.contains("503 Service Unavailable; trying again"), quirk == Quirk::LosesResponses, "{text}");
    }
}

#[test]
fn keys_for_one_prefix_are_enough_and_a_refusal_has_the_words_of_the_store() {
    let scene = Fixture::new(Quirk::OnePrefix, b"an archive".to_vec());
    let restore = |from: &str| stderr(&scene.run(&["snapshot", "restore", from, "--dry-run"]));
    assert!(restore("s3://backups/konsul").contains("contains no archive"));
    assert_code(&scene.run(&SAVE), 0);
    assert_code(&scene.run(&["snapshot", "prune", "s3://backups/konsul", "--keep-last", "1"]), 0);
    // The restore gets as far as reading the object.
    let text = restore("s3://backups/konsul");
    assert!(text.contains(".kbs: the archive is damaged"), "{text}");
    let text = restore("s3://backups/other");
    assert!(text.contains("the store answers AccessDenied: Access Denied; keys"), "{text}");
}

#[test]
fn a_multipart_upload_survives_a_lost_final_response() {
    let archive = vec![7; 33 << 20];
    let scene = Fixture::new(Quirk::LosesUploads, archive.clone());
    assert_code(&scene.run(&SAVE), 0);
    assert!(scene.store.with(|s| s.objects.len() == 1 && s.objects.values().all(|object| *object == archive)));
}

#[test]
fn objects_in_a_bucket_are_never_overwritten_and_are_removed_one_by_one() {
    let scene = Fixture::new(Quirk::NoConditions, b"an archive".to_vec());
    let saved = scene.run(&[&SAVE[..], &["--json"]].concat());
    assert_code(&saved, 0);
    let saved: serde_json::Value = serde_json::from_str(&stdout(&saved)).expect("json");
    // Saving the same archive again succeeds, but another archive under its name is an error.
    assert_code(&scene.run(&SAVE), 0);
    scene.store.with(|s| s.objects.values_mut().for_each(|object| *object = b"AN ARCHIVE".to_vec()));
    let output = scene.run(&SAVE);
    assert_code(&output, 3);
    assert!(stderr(&output).contains("exists already"), "{}", stderr(&output));

    let older = saved["file"].as_str().expect("a name").replace("s3:/", "").replace("0000007-", "0000003-");
    let truncated = older.replace("0000003-", "0000009-");
    scene.store.with(|s| s.objects.extend([(older, b"an old one".to_vec()), (truncated.clone(), Vec::new())]));
    assert_code(&scene.run(&["snapshot", "prune", "s3://backups/konsul", "--keep-last", "1"]), 0);
    let left: Vec<String> = scene.store.with(|s| s.objects.keys().filter(|key| **key != truncated).cloned().collect());
    assert_eq!(left.len(), 1, "{left:?}");
    assert!(left[0].contains("0000007-"), "{left:?}");
}

#[test]
fn snapshot_list_takes_the_bucket_and_its_credentials_from_backup_conf() {
    let scene = Fixture::new(Quirk::NoConditions, b"an archive".to_vec());
    assert_code(&scene.run(&SAVE), 0);
    let settings = "KONSUL_BACKUP_TO=s3://backups/konsul\nAWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY='secret'\n";
    std::fs::write(scene.dir.path().join("backup.conf"), settings).expect("write");
    let mut command = konsulctl(&scene.server, scene.dir.path());
    command.env_clear().env("CREDENTIALS_DIRECTORY", scene.dir.path()).env("AWS_REGION", "us-east-1");
    // Even if the file were ignored, every request would go to the fake store.
    command.envs(["AWS_ENDPOINT_URL", "AWS_EC2_METADATA_SERVICE_ENDPOINT"].map(|name| (name, &scene.store.url)));
    let output = command.args(["snapshot", "list"]).output().expect("run konsulctl");
    assert_code(&output, 0);
    assert!(stdout(&output).contains("s3://backups/konsul/"), "{}", stdout(&output));
}

#[test]
fn an_aws_profile_in_the_environment_overrides_the_credentials_in_backup_conf() {
    let scene = Fixture::new(Quirk::Nothing, b"an archive".to_vec());
    let dir = scene.dir.path();
    let keys = |profile: &str| format!("[{profile}]\naws_access_key_id = key\naws_secret_access_key = secret\n");
    std::fs::create_dir(dir.join(".aws")).expect("directory");
    std::fs::write(dir.join(".aws/credentials"), keys("restore")).expect("write");
    std::fs::write(dir.join("of-services"), keys("default")).expect("write");
    let settings = "KONSUL_BACKUP_TO=s3://backups/konsul\nAWS_SHARED_CREDENTIALS_FILE=of-services\n";
    std::fs::write(dir.join("backup.conf"), settings).expect("write");
    for (profile, code) in [("restore", 0), ("default", 0), ("unknown", 1)] {
        let mut command = konsulctl(&scene.server, dir);
        command.env_clear().envs([("CREDENTIALS_DIRECTORY", dir), ("HOME", dir)]);
        command.envs([("AWS_REGION", "us-east-1"), ("AWS_PROFILE", profile)]);
        command.envs(["AWS_ENDPOINT_URL", "AWS_EC2_METADATA_SERVICE_ENDPOINT"].map(|name| (name, &scene.store.url)));
        assert_code(&command.args(["snapshot", "list"]).output().expect("run konsulctl"), code);
    }
}
