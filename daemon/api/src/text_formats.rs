//! Texts that are formats: they are the only carrier of a fact, so programs of several versions read them.
//!
//! Consul's catalog has only the output and the notes of a check. The parts
//! that this module names must keep their spelling. [`crate::unit_report`] and [`crate::audit::DeletedPrefixes`] are such formats, too.

/// The text with which a server refuses a change that could not be undone. Clients quote a part of it.
pub mod refusal {
    const NOT_UNDOABLE_PREFIX: &str = "nothing was changed, because the change could not be undone: ";

    /// Returns the part that says why the history cannot keep the old values. A text of another form is returned whole.
    pub fn undo_obstacle(text: &str) -> &str {
        let Some(rest) = text.strip_prefix(NOT_UNDOABLE_PREFIX) else { return text };
        match rest.split_once("; ") {
            Some((obstacle, _advice)) => obstacle,
            None => rest,
        }
    }
}

/// The output and the notes of a check.
pub mod check {
    /// The output of `serfHealth` for a silent host, as in Consul.
    pub const UNREACHABLE_OUTPUT: &str = "Agent not live or unreachable";
    const LAST_HEARD_SEPARATOR: &str = " since ";

    /// Returns the output for a silent agent that was heard last at this time (RFC 3339).
    pub fn unreachable_since(time: &str) -> String {
        format!("{UNREACHABLE_OUTPUT}{LAST_HEARD_SEPARATOR}{time}")
    }

    /// Returns the time in the result of [`unreachable_since`].
    pub fn last_heard(output: &str) -> Option<&str> {
        output.strip_prefix(UNREACHABLE_OUTPUT)?.strip_prefix(LAST_HEARD_SEPARATOR)
    }

    /// Splits the output of an HTTP check into the line with the status and the body of the response.
    pub fn split_http_output(output: &str) -> Option<(&str, &str)> {
        output.split_once(" Output: ")
    }

    /// Returns the reason that an operator has given for a maintenance, or `None` for Consul's default text.
    pub fn maintenance_reason(notes: &str) -> Option<&str> {
        if notes.ends_with("no reason was provided. This is a default message.") { None } else { Some(notes) }
    }
}

/// The sentences in which a node describes itself: [`crate::cluster::NodeStatus::waiting`] and [`crate::health::Health::warnings`].
pub mod node {
    /// The command that the activity of a node names while it waits for an operator.
    pub const INIT_COMMAND: &str = "konsulctl cluster init";
    /// The key that the warning of an agent names if its cluster calls the datacenter differently.
    pub const DATACENTER_KEY: &str = "http.datacenter";

    /// Returns whether a node with this activity waits for an operator to form or join a cluster.
    pub fn awaits_operator(activity: &str) -> bool {
        activity.contains(INIT_COMMAND)
    }

    /// Returns whether this warning is about the name of the datacenter.
    pub fn is_datacenter_mismatch(warning: &str) -> bool {
        warning.contains(DATACENTER_KEY)
    }
}

/// These texts are in the logs, states and responses of released versions, so lines are only added.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_keep_their_format() {
        let not_undoable = "nothing was changed, because the change could not be undone: no old values are kept here; to do it \
                            anyway, leave out `undoable`";
        assert_eq!(refusal::undo_obstacle(not_undoable), "no old values are kept here");
    }

    #[test]
    fn the_texts_of_checks_keep_their_format() {
        let silent = "Agent not live or unreachable since 2027-01-01T00:00:00.000Z";
        assert_eq!(check::unreachable_since("2027-01-01T00:00:00.000Z"), silent);
        assert_eq!(check::last_heard(silent), Some("2027-01-01T00:00:00.000Z"));
        assert_eq!(check::last_heard("Agent not live or unreachable"), None);
        let http = check::split_http_output("HTTP GET http://a/: 500 Internal Server Error Output: busy");
        assert_eq!(http, Some(("HTTP GET http://a/: 500 Internal Server Error", "busy")));
        let default =
            "Maintenance mode is enabled for this node, but no reason was provided. This is a default message.";
        assert_eq!([default, "new disk"].map(check::maintenance_reason), [None, Some("new disk")]);
    }

    #[test]
    fn the_sentences_of_nodes_keep_their_format() {
        assert!(node::awaits_operator("waiting for `konsulctl cluster init` or `konsulctl cluster join`"));
        assert!(!node::awaits_operator("joining with a token"));
        assert!(node::is_datacenter_mismatch(
            "the cluster is the datacenter a, but this host has http.datacenter = \"b\""
        ));
    }
}
