//! Limits the output of checks, because it is written to the log of the cluster.

use std::collections::VecDeque;

/// The last bytes of an output.
#[derive(Debug)]
pub(super) struct OutputTail {
    buffer: VecDeque<u8>,
    bytes_max: usize,
    total_bytes: usize,
}

impl OutputTail {
    pub(super) fn new(bytes_max: usize) -> OutputTail {
        OutputTail { buffer: VecDeque::new(), bytes_max, total_bytes: 0 }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.total_bytes += bytes.len();
        let bytes = &bytes[bytes.len().saturating_sub(self.bytes_max)..];
        let excess = (self.buffer.len() + bytes.len()).saturating_sub(self.bytes_max);
        self.buffer.drain(..excess);
        self.buffer.extend(bytes);
    }

    /// Returns the kept output as text.
    pub(super) fn text(&self) -> String {
        let (front, back) = self.buffer.as_slices();
        String::from_utf8_lossy(&[front, back].concat()).into_owned()
    }

    /// Returns the kept output, preceded by Consul's note if it was truncated.
    pub(super) fn text_with_truncation_note(&self) -> String {
        if self.total_bytes <= self.bytes_max {
            return self.text();
        }
        format!("Captured {} of {} bytes\n...\n{}", self.bytes_max, self.total_bytes, self.text())
    }
}

/// Returns the beginning of the output that a client reports, with Consul's note if it was truncated.
pub(crate) fn truncated(output: &str, bytes_max: usize) -> String {
    if output.len() <= bytes_max {
        return output.to_owned();
    }
    let end = (0..=bytes_max).rev().find(|end| output.is_char_boundary(*end)).unwrap_or(0);
    format!("{} ... (captured {bytes_max} of {} bytes)", &output[..end], output.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_bytes_are_kept_and_the_rest_is_counted() {
        let mut tail = OutputTail::new(4);
        tail.push(b"ab");
        assert_eq!(tail.text_with_truncation_note(), "ab");
        tail.push(b"cde");
        assert_eq!(tail.text(), "bcde");
        tail.push(b"0123456789");
        assert_eq!(tail.text_with_truncation_note(), "Captured 4 of 15 bytes\n...\n6789");
    }

    #[test]
    fn long_check_output_is_truncated_at_a_character_boundary() {
        assert_eq!(truncated("abc", 3), "abc");
        assert_eq!(truncated("aéé", 2), "a ... (captured 2 of 5 bytes)");
        assert_eq!(truncated(&"Z".repeat(5000), 4096).len(), 4130);
    }
}
