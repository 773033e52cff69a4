//! A proxy between konsulctl and a node that changes the wording of errors.
//!
//! It records the responses of the node during one run of a command, and gives them to the further runs. So all runs meet the same errors,
//! also those that depend on timing, and a command that changes something runs against the node only once.

use super::ctl::konsulctl;
use super::{Http, Node, Reply};
use konsul_api::headers::{REASON, TOKEN};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Replaces every message.
const OTHER_WORDS: &str = "something went wrong";
/// Ends a command that retries: the proxy gives this status to a request that has failed before.
const STATUS_END_OF_RETRIES: u16 = 418;

/// A request of konsulctl.
pub(crate) struct Request {
    method: String,
    target: String,
    token: Option<String>,
    body: Vec<u8>,
}

impl Request {
    /// Returns the method and the path, without the query.
    pub(crate) fn name(&self) -> String {
        format!("{} {}", self.method, self.target.split('?').next().unwrap())
    }

    pub(crate) fn send_to(&self, node: &Node) -> Reply {
        let token = self.token.as_ref().map(|token| format!("{TOKEN}: {token}\r\n")).unwrap_or_default();
        Http::new(node.http).request_with(&self.method, &self.target, &token, &self.body).unwrap()
    }

    /// Returns `None` when the client closes the connection.
    fn read(from: &mut BufReader<&TcpStream>) -> Option<Request> {
        let mut head = from.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let first_line = head.next()?;
        let headers: BTreeMap<String, String> = head
            .filter_map(|line| line.split_once(": ").map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())))
            .collect();
        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        from.read_exact(&mut body).ok()?;
        let mut words = first_line.split(' ').map(str::to_owned);
        let token = headers.get(&TOKEN.to_ascii_lowercase()).cloned();
        Some(Request { method: words.next()?, target: words.next()?, token, body })
    }
}

/// What the proxy does to errors.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Alteration {
    pub(crate) rewords: bool,
    pub(crate) drops_reason: bool,
}

/// What a run of konsulctl has done.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) exit_code: Option<i32>,
    /// Standard output, followed by standard error.
    pub(crate) output: String,
    /// The requests that were sent again after an error with a reason.
    pub(crate) retried: BTreeSet<String>,
}

/// The responses to the requests of one command, by [`Request::name`].
#[derive(Default)]
pub(crate) struct Recording(BTreeMap<String, Vec<Reply>>);

impl Recording {
    /// Runs a command whose requests `server` answers.
    pub(crate) fn record(line: &str, token: &str, server: impl Fn(&Request) -> Reply + Sync) -> (Recording, Run) {
        let recording = Mutex::new(Recording::default());
        let run = run_through_proxy(line, token, Alteration::default(), |request| {
            let reply = server(request);
            recording.lock().unwrap().0.entry(request.name()).or_default().push(reply.clone());
            reply
        });
        (recording.into_inner().unwrap(), run)
    }

    /// Runs the command again. A request gets the recorded responses in their order, and then the last one again.
    pub(crate) fn replay(&self, line: &str, token: &str, alteration: Alteration) -> Run {
        let counts = Mutex::new(BTreeMap::<String, usize>::new());
        run_through_proxy(line, token, alteration, |request| {
            let Some(replies) = self.0.get(&request.name()) else { return end_of_retries() };
            let mut counts = counts.lock().unwrap();
            let count = counts.entry(request.name()).or_default();
            *count += 1;
            replies[(*count).min(replies.len()) - 1].clone()
        })
    }

    pub(crate) fn reasons(&self) -> BTreeSet<&str> {
        self.0.values().flatten().filter_map(|reply| reply.header(REASON)).collect()
    }
}

fn run_through_proxy(
    line: &str,
    token: &str,
    alteration: Alteration,
    server: impl Fn(&Request) -> Reply + Sync,
) -> Run {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let failed = Mutex::new(BTreeSet::new());
    let retried = Mutex::new(BTreeSet::new());
    let respond = |request: &Request| {
        let attempt = format!("{} {}", request.method, request.target);
        if failed.lock().unwrap().contains(&attempt) {
            retried.lock().unwrap().insert(request.name());
            return end_of_retries();
        }
        let reply = server(request);
        if reply.header(REASON).is_some() {
            failed.lock().unwrap().insert(attempt);
        }
        altered(reply, alteration)
    };
    let has_ended = AtomicBool::new(false);
    let output = thread::scope(|scope| {
        let command = scope.spawn(|| {
            let mut command = Command::new(konsulctl());
            command.args(["--server", &address.to_string()]).args(line.split(' '));
            let output = command.env("KONSUL_HTTP_TOKEN", token).stdin(Stdio::null()).output();
            has_ended.store(true, Ordering::SeqCst);
            // Wakes the listener.
            drop(TcpStream::connect(address));
            output.unwrap()
        });
        for stream in listener.incoming() {
            if has_ended.load(Ordering::SeqCst) {
                break;
            }
            let respond = &respond;
            scope.spawn(move || serve(&stream.unwrap(), respond));
        }
        command.join().unwrap()
    });
    Run {
        exit_code: output.status.code(),
        output: String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        retried: retried.into_inner().unwrap(),
    }
}

fn serve(mut stream: &TcpStream, respond: impl Fn(&Request) -> Reply) {
    let mut reader = BufReader::new(stream);
    while let Some(request) = Request::read(&mut reader) {
        let Reply { status, headers, body } = respond(&request);
        let mut head = format!("HTTP/1.1 {status} -\r\nContent-Length: {}\r\n", body.len());
        for (name, value) in headers {
            if !["content-length", "transfer-encoding"].contains(&name.to_ascii_lowercase().as_str()) {
                head += &format!("{name}: {value}\r\n");
            }
        }
        // The command may have ended meanwhile.
        drop(stream.write_all(&[head.as_bytes(), b"\r\n", &body].concat()));
    }
}

fn end_of_retries() -> Reply {
    Reply { status: STATUS_END_OF_RETRIES, headers: Vec::new(), body: b"the test ends here".to_vec() }
}

fn altered(mut reply: Reply, alteration: Alteration) -> Reply {
    if alteration.drops_reason {
        reply.headers.retain(|(name, _)| !name.eq_ignore_ascii_case(REASON));
    }
    if alteration.rewords && reply.status >= 400 && !reply.body.is_empty() {
        reply.body = reworded(&reply.body).into_bytes();
    }
    reply
}

/// Replaces the messages in an error of any form: plain text, Konsul's JSON, a health report, or a transaction that was rolled back.
fn reworded(body: &[u8]) -> String {
    let Ok(Value::Object(mut fields)) = serde_json::from_slice(body) else { return OTHER_WORDS.to_owned() };
    for (name, value) in &mut fields {
        match name.as_str() {
            "error" => *value = json!(OTHER_WORDS),
            "reasons" => *value = json!([OTHER_WORDS]),
            "Errors" => value.as_array_mut().unwrap().iter_mut().for_each(|error| error["What"] = json!(OTHER_WORDS)),
            _ => {}
        }
    }
    Value::Object(fields).to_string()
}
