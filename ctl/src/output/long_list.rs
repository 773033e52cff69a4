//! Prints a list while it arrives, as a table or as JSON.

use super::{Cell, Output, table};
use anyhow::Context as _;
use serde::Serialize;
use std::{
    mem,
    sync::mpsc,
    thread::{self, JoinHandle},
};

/// The columns of a table are aligned within a block of this many rows.
const BLOCK_ROWS: usize = 10_000;
/// The amount of text that is collected before it is printed.
const FLUSH_BYTES: usize = 64 << 10;

/// Prints a list like [`Output::print_result`], without keeping all items in memory.
///
/// A thread writes the text, so that a pager does not stop the caller: a server disconnects a client that no longer reads. The text that
/// waits for a pager is limited only by the size of the list.
pub(crate) struct LongList {
    output: Output,
    header: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
    text: String,
    /// Whether the header of the table, or the first JSON item, has been formatted.
    has_begun: bool,
    sender: mpsc::Sender<String>,
    /// `None` after its error was returned.
    writer: Option<JoinHandle<anyhow::Result<()>>>,
}

impl LongList {
    /// Begins a list. Each name in `header` has to be a single word, so that the header is one line on any terminal.
    pub(crate) fn start(output: Output, header: &'static [&'static str]) -> anyhow::Result<Self> {
        let (sender, texts) = mpsc::channel::<String>();
        let write = move || texts.into_iter().try_for_each(|text| output.print_raw(text.as_bytes()));
        let writer = Some(thread::Builder::new().spawn(write).context("start a thread")?);
        Ok(Self { output, header, rows: Vec::new(), text: String::new(), has_begun: false, sender, writer })
    }

    /// Adds an item: as JSON if requested, otherwise as the cells that `row` returns.
    pub(crate) fn push(&mut self, item: &impl Serialize, row: impl FnOnce() -> Vec<Cell>) -> anyhow::Result<()> {
        if self.output.is_json() {
            // In an array of its own, the item gets the indentation that it has in the list.
            let array = serde_json::to_string_pretty(&[item]).context("encode the result as JSON")?;
            self.text.push(if self.has_begun { ',' } else { '[' });
            self.text.push_str(&array["[".len()..array.len() - "\n]".len()]);
            self.has_begun = true;
        } else {
            if self.rows.len() == BLOCK_ROWS {
                self.format_rows();
            }
            self.rows.push(row());
        }
        if self.text.len() >= FLUSH_BYTES && self.sender.send(mem::take(&mut self.text)).is_err() {
            // The thread ends early only if it fails.
            return join(self.writer.take());
        }
        Ok(())
    }

    /// Ends the list, and waits until it is printed.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        if self.output.is_json() {
            self.text.push_str(if self.has_begun { "\n]\n" } else { "[]\n" });
        } else {
            self.format_rows();
        }
        // If the thread has ended, `join` returns the reason.
        drop(self.sender.send(self.text));
        drop(self.sender);
        join(self.writer)
    }

    fn format_rows(&mut self) {
        let block = table(self.header, self.rows.drain(..));
        self.text.push_str(match block.split_once('\n') {
            Some((_header, rows)) if self.has_begun => rows,
            Some(_) | None => &block,
        });
        self.text.push('\n');
        self.has_begun = true;
    }
}

fn join(writer: Option<JoinHandle<anyhow::Result<()>>>) -> anyhow::Result<()> {
    writer.context("the output has failed")?.join().expect("a panic ends the process")
}
