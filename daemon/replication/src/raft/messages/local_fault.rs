//! The report of a member about faults that only it can observe.

use konsul_state::{DecodeError, Reader, Writer};
use std::collections::BTreeMap;

/// The faults of one member, by a word for their subject, such as `address`.
pub type LocalFaultsBySubject = BTreeMap<String, LocalFault>;

/// A fault that a member observes on its own host. It travels as text, so a leader can name a fault that only a newer version knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalFault {
    /// The text after the name of the member in the headline, such as "cannot connect to the leader n1".
    pub text: String,
    pub cause: String,
    /// Whether the member is not ready, and so counts neither for the failure tolerance nor as the next leader. Otherwise it is a warning.
    pub prevents_serving: bool,
}

pub(super) fn put_local_faults(out: &mut Writer, faults: &LocalFaultsBySubject) {
    if faults.is_empty() {
        return;
    }
    out.usize(faults.len());
    for (subject, LocalFault { text, cause, prevents_serving }) in faults {
        [subject, text, cause].into_iter().for_each(|part| out.str(part));
        out.bool(*prevents_serving);
    }
}

/// Reads the faults at the end of a report. A report without faults ends before them.
pub(super) fn read_local_faults(from: &mut Reader<'_>) -> Result<LocalFaultsBySubject, DecodeError> {
    if from.rest().is_empty() {
        return Ok(BTreeMap::new());
    }
    let faults = from.list("local faults", |from| {
        let subject = from.str("subject")?.to_owned();
        let text = from.str("text")?.to_owned();
        let cause = from.str("cause")?.to_owned();
        Ok((subject, LocalFault { text, cause, prevents_serving: from.bool("prevents serving")? }))
    })?;
    Ok(faults.into_iter().collect())
}
