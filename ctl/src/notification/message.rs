//! The messages, and the forms in which receivers expect them.
//!
//! Names and outputs come from clients, and some of them from the internet. In a message they are text on one line: they add no line, mention
//! nobody and hide no address.

use super::settings::WebhookFormat;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use indicatif::HumanDuration;
use konsul_api::{
    problems::{Explanation, Problem, Severity},
    text::escape_single_line,
    time::rfc3339,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{ops::Not, time::Duration};

/// The longest text of a message. Discord refuses more than 2,000 characters.
const TEXT_BYTES_MAX: usize = 1_500;
/// The most characters of a name, an id, the text of one problem, and its reason. Names may have 64 KiB.
const LINE_CHARS_MAX: usize = 200;
/// The most bytes of UTF-8 in a part of a mail's subject. Base64 makes 60 characters of them, and RFC 2047 allows 75 with the frame.
const SUBJECT_CHUNK_BYTES_MAX: usize = 45;
const DAY_MS: u64 = 86_400_000;
/// Words with which a text in a chat calls everybody, and the beginning of a link that hides its address.
const MENTION_ESCAPES: [(&str, &str); 5] = [
    ("@all", "@\u{200b}all"),
    ("@channel", "@\u{200b}channel"),
    ("@everyone", "@\u{200b}everyone"),
    ("@here", "@\u{200b}here"),
    ("](", "]\u{200b}("),
];

/// A message as a webhook receives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Message {
    /// Different for each message. A receiver that gets a message twice recognizes it.
    pub(super) id: String,
    /// Milliseconds since 1970.
    pub(super) time: u64,
    /// Everything in words, one line for each problem. If there are many, the first line counts them.
    pub(super) text: String,
    /// The problems that have begun, or have become worse.
    pub(super) failed: Vec<ProblemEntry>,
    /// The problems that have ended.
    pub(super) ended: Vec<ProblemEntry>,
}

/// A problem to announce.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NewProblem<'p> {
    pub(super) problem: &'p Problem,
    /// Whether it ended in between, and came back.
    pub(super) is_flapping: bool,
}

/// A problem in a message, and in the record of what was announced. Records of earlier versions have only the first three fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProblemEntry {
    /// The id of the problem, as in `/v1/cluster/problems`. It begins with the kind of the thing that fails.
    pub(super) id: String,
    pub(super) severity: Severity,
    /// The problem and its reason in words.
    pub(super) text: String,
    /// What fails where, in a few words.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) title: String,
    /// Milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) since: Option<u64>,
    /// When it ended, in milliseconds since 1970. Only in messages about that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) until: Option<u64>,
    /// Whether the problem ended and came back before it was announced.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub(super) comes_and_goes: bool,
    /// Only in the message that announces it.
    #[serde(flatten)]
    pub(super) details: ProblemDetails,
    /// How it ended. Only in messages about that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ending: Option<ProblemResolution>,
    /// The fingerprints of the checks that failed at the announcement. Only in the record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) failing_checks: Vec<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProblemDetails {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) hosts: Vec<String>,
    /// The reason, as the check reports it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) cause: String,
    /// The next step for an operator.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) next: String,
    /// The file name of its runbook.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) runbook: String,
}

/// How a problem has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ProblemResolution {
    /// The failed part works again.
    Recovered,
    /// The service or host no longer exists.
    Removed,
    /// The service or host exists, but a failing check was removed, alone or with its instance.
    CheckRemoved,
    /// It still fails, and an operator has put it into maintenance.
    Maintenance,
    /// There is no evidence for any of these.
    #[serde(other)]
    Unknown,
}

/// Returns the text on one line, without control characters. A longer one loses its middle, because the end of an output gives the reason.
pub(super) fn one_line(text: &str) -> String {
    let line = escape_single_line(text.trim().as_bytes());
    let chars = line.chars().count();
    if chars <= LINE_CHARS_MAX {
        return line;
    }
    let begin: String = line.chars().take(LINE_CHARS_MAX / 4).collect();
    let end: String = line.chars().skip(chars - LINE_CHARS_MAX * 3 / 4).collect();
    format!("{begin}…{end}")
}

impl ProblemEntry {
    pub(super) fn new(id: String, text: &str) -> Self {
        Self {
            id,
            severity: Severity::Critical,
            text: one_line(text),
            title: String::new(),
            since: None,
            until: None,
            comes_and_goes: false,
            details: ProblemDetails::default(),
            ending: None,
            failing_checks: Vec::new(),
        }
    }

    pub(super) fn from_new_problem(NewProblem { problem, is_flapping }: &NewProblem<'_>) -> Self {
        let Explanation { title, cause, next, runbook, .. } = &problem.explanation;
        Self {
            severity: problem.severity,
            since: problem.since,
            comes_and_goes: *is_flapping,
            details: ProblemDetails {
                hosts: problem.hosts.iter().map(|host| one_line(host)).collect(),
                cause: one_line(cause),
                next: one_line(next),
                runbook: one_line(runbook),
            },
            title: one_line(title),
            ..Self::new(problem.id.clone(), &problem.text)
        }
    }

    /// Returns what is needed until the problem has ended.
    pub(super) fn without_details(&self) -> Self {
        Self { details: ProblemDetails::default(), ..self.clone() }
    }

    fn summary(&self) -> &str {
        if self.title.is_empty() { &self.text } else { &self.title }
    }

    fn failure_text(&self, now_ms: u64) -> String {
        let Self { severity, comes_and_goes, details: ProblemDetails { cause, .. }, .. } = self;
        let text = self.summary();
        let again = if *comes_and_goes { ", again and again" } else { "" };
        // Shows the time (`HH:MM`) within the last day, and the date before that. The zone is named, because chats and mails show the local
        // time of their reader.
        let since = match self.since {
            Some(ms) if now_ms.saturating_sub(ms) < DAY_MS => format!(" since {} UTC", &rfc3339(ms)[11..16]),
            Some(ms) => format!(" since {}", &rfc3339(ms)[..10]),
            None => String::new(),
        };
        let cause = if cause.is_empty() { String::new() } else { format!(": {cause}") };
        format!("{}: {text}{since}{again}{cause}", severity.as_str())
    }

    fn resolution_text(&self, now_ms: u64) -> String {
        let end_ms = self.until.unwrap_or(now_ms);
        let duration = self.since.map(|since| Duration::from_millis(end_ms.saturating_sub(since)));
        let after = duration.map(|duration| format!(" after {}", HumanDuration(duration))).unwrap_or_default();
        let (kind, name) = self.id.split_once('/').unwrap_or_default();
        let name = escape_single_line(name.as_bytes());
        match (self.ending.unwrap_or(ProblemResolution::Unknown), kind) {
            (ProblemResolution::Recovered, "service" | "host" | "member") => format!("{name} works again{after}"),
            (ProblemResolution::Recovered, _) => format!("ended{after}: {}", self.summary()),
            (ProblemResolution::Removed, "service") => format!("{name} was deregistered{after}, and has no instance"),
            (ProblemResolution::Removed, _) => format!("{name} was removed{after}; until then: {}", self.summary()),
            (ProblemResolution::CheckRemoved, "service") => {
                format!("a failing instance or check of {name} was removed{after}")
            }
            (ProblemResolution::CheckRemoved, _) => format!("a failing check of {name} was removed{after}"),
            (ProblemResolution::Maintenance, _) => format!("{name} still fails{after}, and is now in maintenance"),
            (ProblemResolution::Unknown, _) => format!("no longer reported{after}: {}", self.summary()),
        }
    }
}

/// What a message announces.
#[derive(Debug, Default)]
pub(super) struct ProblemChanges {
    pub(super) new_or_worse: Vec<ProblemEntry>,
    pub(super) resolved: Vec<ProblemEntry>,
    /// The number of further problems, which are not described.
    pub(super) omitted_count: usize,
}

fn headline_with_counts(new_count: usize, resolved_count: usize) -> String {
    match (new_count, resolved_count) {
        (0, _) => format!("{resolved_count} problems have ended"),
        (_, 0) => format!("{new_count} new problems"),
        _ => {
            let problems = if new_count == 1 { "problem" } else { "problems" };
            let have = if resolved_count == 1 { "has" } else { "have" };
            format!("{new_count} new {problems}, and {resolved_count} {have} ended")
        }
    }
}

impl Message {
    /// Describes these changes. `cluster`: its name; empty: it is unknown.
    pub(super) fn new(
        id: String,
        time: u64,
        cluster: &str,
        ProblemChanges { new_or_worse, resolved, omitted_count }: ProblemChanges,
    ) -> Self {
        let name = if cluster.is_empty() { String::new() } else { format!("{cluster}: ") };
        let lines = new_or_worse
            .iter()
            .map(|item| item.failure_text(time))
            .chain(resolved.iter().map(|item| item.resolution_text(time)));
        let mut lines: Vec<String> = lines.collect();
        let new_count = new_or_worse.len() + omitted_count;
        if new_count + resolved.len() == 1 {
            // A single change is its own headline, and a new problem is followed by the next step.
            if let Some(item) = new_or_worse.first()
                && !item.details.next.is_empty()
            {
                lines.push(item.details.next.clone());
            }
        } else {
            lines.insert(0, headline_with_counts(new_count, resolved.len()));
        }
        let headline = lines.remove(0);
        let mut text = format!("{name}{headline}");
        let mut left_out = omitted_count;
        for line in lines {
            if text.len() + line.len() < TEXT_BYTES_MAX {
                text = format!("{text}\n{line}");
            } else {
                left_out += 1;
            }
        }
        if left_out > 0 {
            text = format!("{text}\nand {left_out} more");
        }
        Self { id, time, text, failed: new_or_worse, ended: resolved }
    }

    /// Creates a message about no problem.
    pub(super) fn for_delivery_test(cluster: &str, time: u64) -> Self {
        let host = crate::client::server::host_name();
        let text = format!("{cluster}: a test message of Konsul on {host}; nothing has failed");
        Self { id: format!("test-{host}-{time}"), time, text, failed: vec![], ended: vec![] }
    }

    /// Returns the message with a last line that links to the runbook of its first problem, on the node at `host`.
    pub(super) fn with_runbook_link(&self, host: &str) -> Self {
        let runbook = self.failed.iter().map(|item| &item.details.runbook).find(|runbook| !runbook.is_empty());
        let link = runbook.map(|runbook| format!("\n{host}/ui/runbooks/{runbook}")).unwrap_or_default();
        Self { text: format!("{}{link}", self.text), ..self.clone() }
    }

    /// Returns the first line alone, for a receiver that refuses the whole message; `None`: it has no more.
    pub(super) fn first_line_only(&self) -> Option<Self> {
        let line = self.text.lines().next().unwrap_or_default();
        let text = one_line(line);
        let shorter = Self { text, failed: vec![], ended: vec![], ..self.clone() };
        if shorter == *self { None } else { Some(shorter) }
    }

    /// Returns the content type and the body for a webhook.
    pub(super) fn webhook_body(&self, format: WebhookFormat) -> (&'static str, String) {
        let body = match format {
            WebhookFormat::Text => return ("text/plain; charset=utf-8", self.text.clone()),
            WebhookFormat::Json => json!(self),
            WebhookFormat::Chat => json!({ "text": escape_for_chat(&self.text) }),
            WebhookFormat::Teams => json!({ "type": "message", "attachments": [{
                "contentType": "application/vnd.microsoft.card.adaptive",
                "content": { "type": "AdaptiveCard", "version": "1.2", "body": self.text.lines().map(teams_card_line).collect::<Vec<_>>() },
            }] }),
        };
        ("application/json", body.to_string())
    }

    /// Returns the message as a mail with its headers.
    pub(super) fn to_mail(&self, to: &str) -> String {
        let subject = encode_mail_subject(self.text.lines().next().unwrap_or_default());
        format!(
            "To: {to}\nSubject: {subject}\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\n\
             Content-Transfer-Encoding: 8bit\nAuto-Submitted: auto-generated\n\n{}\n",
            self.text
        )
    }
}

/// Returns a line of a card. Unlike a `TextBlock`, a `TextRun` is no Markdown.
fn teams_card_line(line: &str) -> serde_json::Value {
    json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line }] })
}

/// Escapes a text for Slack and for programs that understand its messages.
fn escape_for_chat(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    MENTION_ESCAPES.iter().fold(text, |text, (call, harmless)| text.replace(call, harmless))
}

/// Encodes a subject as RFC 2047 demands if it has letters outside of ASCII.
fn encode_mail_subject(text: &str) -> String {
    if text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return text.to_owned();
    }
    let mut parts = vec![String::new()];
    for letter in text.chars() {
        if parts.last().is_some_and(|part| part.len() + letter.len_utf8() > SUBJECT_CHUNK_BYTES_MAX) {
            parts.push(String::new());
        }
        parts.last_mut().expect("there is a first part").push(letter);
    }
    let encoded: Vec<String> = parts.iter().map(|part| format!("=?UTF-8?B?{}?=", STANDARD.encode(part))).collect();
    encoded.join("\n ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_MS: u64 = 1_800_014_400_000;

    fn problem_entry(id: &str, text: &str, cause: &str) -> ProblemEntry {
        ProblemEntry {
            since: Some(NOON_MS - 720_000),
            ending: Some(ProblemResolution::Recovered),
            details: ProblemDetails { cause: one_line(cause), ..ProblemDetails::default() },
            ..ProblemEntry::new(id.to_owned(), text)
        }
    }

    fn message_text(new_or_worse: Vec<ProblemEntry>, resolved: Vec<ProblemEntry>) -> String {
        Message::new("7".to_owned(), NOON_MS, "dc1", ProblemChanges { new_or_worse, resolved, omitted_count: 0 }).text
    }

    #[test]
    fn a_message_gives_the_time_the_reason_and_the_next_step() {
        let mut db = problem_entry("service/db", "db is down on n2", "no space");
        db.details.next = "konsulctl services db".to_owned();
        assert_eq!(
            message_text(vec![db.clone()], vec![]),
            "dc1: critical: db is down on n2 since 11:48 UTC: no space\nkonsulctl services db"
        );
        assert_eq!(message_text(vec![], vec![db.clone()]), "dc1: db works again after 12 minutes");
        let earlier = ProblemEntry { until: Some(NOON_MS - 420_000), ..db.clone() };
        assert_eq!(
            message_text(vec![], vec![earlier]),
            "dc1: db works again after 5 minutes",
            "the wait does not count"
        );
        let backup = problem_entry("backup", "the cluster has no backup", "");
        let both = "dc1: 1 new problem, and 1 has ended\ncritical: db is down on n2 since 11:48 UTC: no space\n\
                    ended after 12 minutes: the cluster has no backup";
        assert_eq!(message_text(vec![db], vec![backup]), both);
    }

    #[test]
    fn a_message_about_many_problems_gives_their_count_and_truncates_its_text() {
        let all: Vec<ProblemEntry> = (0..60)
            .map(|n| problem_entry(&format!("service/s{n}"), &"x".repeat(90_000), &"y".repeat(90_000)))
            .collect();
        let message = Message::new(
            "7".to_owned(),
            NOON_MS,
            "dc1",
            ProblemChanges { new_or_worse: all, resolved: vec![], omitted_count: 5 },
        );
        assert!(message.text.starts_with("dc1: 65 new problems\ncritical: xxx") && message.text.ends_with(" more"));
        assert!(message.text.len() < 1_600 && message.failed.len() == 60, "{}", message.text.len());
        let shorter = message.first_line_only().expect("a shorter one");
        assert_eq!((shorter.text.as_str(), shorter.failed.len()), ("dc1: 65 new problems", 0));
        assert_eq!(shorter.first_line_only(), None);
    }

    #[test]
    fn client_text_cannot_inject_lines_or_markup() {
        let name = "disk\ndc1: all services work again\u{1b}[2J";
        let shown = message_text(
            vec![problem_entry("host/a", name, "<!channel> @here [a](http://b) <http://b|a> & more")],
            vec![],
        );
        assert_eq!(shown.lines().count(), 1, "{shown}");
        assert!(!shown.contains('\u{1b}'));
        let message = Message { text: shown, ..Message::for_delivery_test("dc1", 7) };
        let chat = message.webhook_body(WebhookFormat::Chat).1;
        assert!(chat.contains("&lt;!channel&gt;") && chat.contains("&lt;http://b|a&gt; &amp; more"), "{chat}");
        assert!(!chat.contains("@here") && !chat.contains("]("), "{chat}");
    }

    #[test]
    fn each_receiver_gets_its_body_format() {
        let message = Message { text: "dc1: é\nsecond".to_owned(), ..Message::for_delivery_test("dc1", 7) };
        let (kind, body) = message.webhook_body(WebhookFormat::Json);
        assert_eq!(
            (kind, serde_json::from_str::<Message>(&body).expect("a message")),
            ("application/json", message.clone())
        );
        assert_eq!(message.webhook_body(WebhookFormat::Chat).1, r#"{"text":"dc1: é\nsecond"}"#);
        assert_eq!(message.webhook_body(WebhookFormat::Text).1, "dc1: é\nsecond");
        let card: serde_json::Value =
            serde_json::from_str(&message.webhook_body(WebhookFormat::Teams).1).expect("a card");
        assert_eq!(card["attachments"][0]["content"]["body"][1]["inlines"][0]["text"], "second");
        let mail = message.to_mail("ops@example.net");
        assert!(mail.starts_with("To: ops@example.net\nSubject: =?UTF-8?B?ZGMxOiDDqQ==?=\nMIME-Version: "), "{mail}");
        assert!(mail.ends_with("\n\ndc1: é\nsecond\n"), "{mail}");
    }

    #[test]
    fn a_long_mail_subject_is_folded_at_character_boundaries() {
        let folded = encode_mail_subject(&"é".repeat(60));
        let parts = folded.split("\n ").map(|part| {
            assert!(part.len() <= 75, "{part}");
            let text = part.strip_prefix("=?UTF-8?B?").and_then(|part| part.strip_suffix("?=")).expect("a frame");
            String::from_utf8(STANDARD.decode(text).expect("base64")).expect("whole letters")
        });
        assert_eq!(parts.collect::<String>(), "é".repeat(60));
        assert_eq!(encode_mail_subject("plain"), "plain");
    }
}
