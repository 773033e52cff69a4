//! Escapes the characters that JSON allows in a string, but that a terminal executes or uses to reorder the line.

use konsul_api::text::is_invisible_format_char;
use std::io;
use tracing_subscriber::fmt::MakeWriter;

/// A stream that writes these characters like `\u202e`, so a line of JSON keeps its value. The formatter writes each line at once.
pub(super) struct Escaping<W>(pub(super) W);

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for Escaping<W> {
    type Writer = Escaping<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        Escaping(self.0.make_writer())
    }
}

impl<W: io::Write> io::Write for Escaping<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut escaped = String::with_capacity(line.len());
        for character in String::from_utf8_lossy(line).chars() {
            // The controls below the space are the formatter's own: the end of the line, and colours.
            if (character > ' ' && character.is_control()) || is_invisible_format_char(character) {
                escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
            } else {
                escaped.push(character);
            }
        }
        self.0.write_all(escaped.as_bytes())?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
