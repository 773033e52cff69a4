//! The only module that prints: lines and tables for users, or JSON with `--json`.
//!
//! Results go to stdout, notes and errors to stderr, progress to stderr and only if that is a terminal. A service sends notes
//! and errors to the journal itself, with their priorities.

pub(crate) mod difference;
pub(crate) mod journal;
pub(crate) mod long_list;

use crate::exit::Exit;
use anyhow::Context as _;
use comfy_table::{Color, ColumnConstraint, ContentArrangement, Table, Width, presets};
use indicatif::{HumanDuration, ProgressBar, ProgressFinish, ProgressStyle};
use konsul_api::{
    text::{escape_multiline, escape_single_line},
    time::parse_rfc3339,
};
use serde::Serialize;
use std::{
    ffi::OsString,
    fmt,
    io::{self, IsTerminal as _, Write as _},
    iter,
    os::fd::AsFd as _,
    process::Command,
    sync::OnceLock,
    time::Duration,
};
use unicode_width::UnicodeWidthStr as _;

/// Spaces between two columns of a table.
const COLUMN_GAP: u16 = 2;
/// Words up to this length, such as ids, times and addresses, are not broken in a narrow table, so that users can copy them.
const UNBROKEN_WORD_CHARS_MAX: usize = 44;
/// Length to which tables shorten the values of keys and the output of checks.
const CELL_CHARS_MAX: usize = 60;
/// Interval between two frames of a spinner.
const SPINNER_INTERVAL: Duration = Duration::from_millis(100);

/// The reader of stdout has closed it, for example in `konsulctl kv list | head`. This is not a failure.
#[derive(Debug, thiserror::Error)]
#[error("the reader of the output has closed it")]
pub(crate) struct StdoutClosed;

/// The printer that all commands use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    json: bool,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self { json }
    }

    /// Returns whether the output is JSON.
    pub(crate) fn is_json(self) -> bool {
        self.json
    }

    /// Sends the output of a child process to stderr if the results are JSON, because it would corrupt them.
    pub(crate) fn redirect_child_output(self, command: &mut Command) -> anyhow::Result<()> {
        if self.json {
            command.stdout(io::stderr().as_fd().try_clone_to_owned().context("share stderr")?);
        }
        Ok(())
    }

    /// Prints bytes unchanged.
    #[expect(clippy::unused_self, reason = "only the holder of an Output prints")]
    pub(crate) fn print_raw(self, bytes: &[u8]) -> anyhow::Result<()> {
        let mut out = io::stdout().lock();
        map_stdout_error(out.write_all(bytes).and_then(|()| out.flush()))
    }

    /// Prints one line of text.
    pub(crate) fn print_line(self, text: impl AsRef<[u8]>) -> anyhow::Result<()> {
        let mut bytes = text.as_ref().to_vec();
        bytes.push(b'\n');
        self.print_raw(&bytes)
    }

    /// Prints a result: as JSON if requested, otherwise as the text that `text` returns. Most commands end successfully with it.
    pub(crate) fn print_result<T: Serialize>(self, value: &T, text: impl FnOnce() -> String) -> anyhow::Result<Exit> {
        if self.json {
            self.print_json(value)?
        } else {
            self.print_line(text())?
        }
        Ok(Exit::Done)
    }

    /// Prints a list like `print_result`, with the text `nothing` if the list is empty.
    pub(crate) fn print_list<T: Serialize>(
        self,
        items: &[T],
        nothing: &str,
        text: impl FnOnce() -> String,
    ) -> anyhow::Result<Exit> {
        self.print_result(&items, || if items.is_empty() { nothing.to_owned() } else { text() })
    }

    /// Prints indented JSON.
    pub(crate) fn print_json<T: Serialize>(self, value: &T) -> anyhow::Result<()> {
        self.print_line(serde_json::to_vec_pretty(value).context("encode the result as JSON")?)
    }

    /// Prints JSON on one line.
    pub(crate) fn print_json_line<T: Serialize>(self, value: &T) -> anyhow::Result<()> {
        self.print_line(serde_json::to_vec(value).context("encode the result as JSON")?)
    }

    /// Prints a note to stderr. Control characters from a server or a key are escaped.
    pub(crate) fn note(self, text: &str) {
        if journal::is_connected() {
            tracing::info!("{}", escape_multiline(text.as_bytes()));
        } else if !self.json {
            // If stderr is closed, the error cannot be reported anywhere.
            let _ = writeln!(io::stderr(), "{}", escape_multiline(text.as_bytes()));
        }
    }

    /// Prints a note about a failure after which the command continues.
    pub(crate) fn warn(self, text: &str) {
        if journal::is_connected() { tracing::warn!("{}", escape_multiline(text.as_bytes())) } else { self.note(text) }
    }

    /// Prints what the program is waiting for. Only at a terminal.
    pub(crate) fn print_wait_notice(self, text: &str) {
        if self.is_terminal() {
            self.note(text);
        }
    }

    /// Returns whether stderr is a terminal.
    pub(crate) fn is_terminal(self) -> bool {
        !self.json && io::stderr().is_terminal()
    }

    /// Prints a question to stderr, and the caller reads the reply. Control characters are escaped.
    #[expect(clippy::unused_self, reason = "only the holder of an Output prints")]
    pub(crate) fn prompt(self, question: &str) -> anyhow::Result<()> {
        let mut err = io::stderr();
        write!(err, "{}", escape_multiline(question.as_bytes())).and_then(|()| err.flush()).context("ask on stderr")
    }

    /// Prints the reason of a failure. Control characters are escaped.
    pub(crate) fn error(self, text: &str) {
        let line = if self.json {
            serde_json::to_string(&konsul_api::cluster::ErrorResponse { error: text.to_owned() })
                .unwrap_or_else(|_| text.to_owned())
        } else {
            format!("{}: {}", error_prefix(std::env::args_os().next()), escape_multiline(text.as_bytes()))
        };
        if journal::is_connected() {
            tracing::error!("{line}");
        } else {
            // If stderr is closed, the error cannot be reported anywhere.
            let _ = writeln!(io::stderr(), "{line}");
        }
    }

    /// Prints the end of one step of a long operation: the text that `text` returns, or one line of JSON with the step's name.
    pub(crate) fn print_step_result<T: Serialize>(
        self,
        step: &str,
        result: &T,
        text: impl FnOnce() -> String,
    ) -> anyhow::Result<()> {
        if self.json { self.print_json_line(&StepJsonLine { step, result }) } else { self.print_line(text()) }
    }

    /// Returns a spinner with this text, which is visible until it is dropped or finished. Hidden unless stderr is a terminal.
    pub(crate) fn spinner(self, text: String) -> ProgressBar {
        if !self.is_terminal() {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}");
        let spinner = ProgressBar::new_spinner().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        spinner.enable_steady_tick(SPINNER_INTERVAL);
        spinner.with_message(text).with_finish(ProgressFinish::AndClear)
    }

    /// Returns a progress bar over `total` bytes, or a spinner if the total is unknown. Hidden unless stderr is a terminal.
    pub(crate) fn progress_bar(self, total: Option<u64>) -> ProgressBar {
        if self.json || !io::stderr().is_terminal() {
            return ProgressBar::hidden();
        }
        let (bar, template) = match total {
            Some(bytes) => (ProgressBar::new(bytes), "{bar:32} {bytes}/{total_bytes} {bytes_per_sec} {msg} {eta} left"),
            None => (ProgressBar::new_spinner(), "{spinner} {bytes} {bytes_per_sec} {msg}"),
        };
        bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
    }
}

/// One line of `Output::print_step_result`.
#[derive(Serialize)]
struct StepJsonLine<'a, T> {
    step: &'a str,
    result: &'a T,
}

/// Returns the prefix of error messages. A script that implements a command of konsulctl passes its own name as the program's name.
fn error_prefix(program: Option<OsString>) -> String {
    let name = program.and_then(|program| program.into_string().ok());
    name.filter(|name| name.starts_with("scripts/")).unwrap_or_else(|| "Error".to_owned())
}

fn map_stdout_error(written: io::Result<()>) -> anyhow::Result<()> {
    match written {
        Ok(()) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => Err(StdoutClosed.into()),
        Err(e) => Err(e).context("write to stdout"),
    }
}

/// The layout of tables. There is one per process, because there is one stdout.
static TABLE_LAYOUT: OnceLock<TableLayout> = OnceLock::new();

/// The layout of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TableLayout {
    /// Width of the terminal in columns. `None` prints everything, for a pipe or with --wide.
    width: Option<u16>,
    /// Whether problems are printed in red.
    has_colour: bool,
    /// Whether long texts are printed whole.
    is_wide: bool,
}

impl TableLayout {
    fn of_stdout(wide: bool) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
        Self {
            width: if is_terminal && !wide { Table::new().width().filter(|columns| *columns > 0) } else { None },
            has_colour: is_terminal && !is_set("NO_COLOR") && !is_dumb,
            is_wide: wide,
        }
    }

    fn current() -> Self {
        *TABLE_LAYOUT.get_or_init(|| Self::of_stdout(false))
    }
}

/// Makes tables show all columns, however narrow the terminal is. Must be called before the first table is printed.
pub(crate) fn show_all_columns() {
    // A second call sets the same value.
    let _ = TABLE_LAYOUT.set(TableLayout::of_stdout(true));
}

/// Returns whether tables have to fit into a terminal.
pub(crate) fn is_width_limited() -> bool {
    TableLayout::current().width.is_some()
}

/// A text in a table or beside the name of a field. Clients choose many of these texts, so they are escaped when they are printed.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    /// Whether it is red, if colours are enabled.
    is_problem: bool,
}

impl Cell {
    pub(crate) fn new(text: impl fmt::Display) -> Self {
        Self { text: text.to_string(), is_problem: false }
    }
}

/// A value that a row of a table shows: text, a number, or a cell that may mark a problem.
pub(crate) trait ToCell {
    fn cell(&self) -> Cell;
}

impl<T: fmt::Display + ?Sized> ToCell for T {
    fn cell(&self) -> Cell {
        Cell::new(self)
    }
}

impl ToCell for Cell {
    fn cell(&self) -> Cell {
        self.clone()
    }
}

/// Shows a value as the word that it has in the API, such as `learner`.
pub(crate) struct ApiNameCell<T>(pub(crate) T);

impl<T: Serialize> fmt::Display for ApiNameCell<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.serialize(f)
    }
}

/// Returns a cell that marks a problem.
pub(crate) fn problem_cell(text: impl Into<String>) -> Cell {
    Cell { text: text.into(), is_problem: true }
}

/// Returns the cells of a row.
pub(crate) fn row(cells: &[&dyn ToCell]) -> Vec<Cell> {
    cells.iter().map(|value| value.cell()).collect()
}

/// Formats rows under a header, in plain columns. On a narrow terminal, long cells are broken into lines.
pub(crate) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<Cell>>) -> String {
    table_with_optional_columns(header, &[], rows)
}

/// Formats a table, and omits columns that do not fit into the terminal. `dispensable` names them, the least important first.
pub(crate) fn table_with_optional_columns(
    header: &[&str],
    dispensable: &[&str],
    rows: impl IntoIterator<Item = Vec<Cell>>,
) -> String {
    render_table(header, dispensable, rows, TableLayout::current())
}

fn render_table(
    header: &[&str],
    dispensable: &[&str],
    rows: impl IntoIterator<Item = Vec<Cell>>,
    layout: TableLayout,
) -> String {
    if layout.width.is_none() && !layout.has_colour {
        return render_plain_table(header, rows);
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header);
    let rows: Vec<Vec<_>> = rows.into_iter().map(|row| row.into_iter().map(styled_cell).collect()).collect();
    let longest = longest_word_per_column(header, &rows);
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    if let Some(width) = layout.width {
        hide_columns_until_fit(&mut table, header, dispensable, width);
        for column in table.column_iter_mut().filter(|column| !column.is_hidden()) {
            let least = longest[column.index] + COLUMN_GAP;
            column.set_constraint(ColumnConstraint::LowerBoundary(Width::Fixed(least)));
        }
        // The gap after the last column may exceed the terminal's width.
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width + COLUMN_GAP);
    }
    if layout.has_colour {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    table.trim_fmt()
}

/// Pads the cells of a table that has neither colours nor a limited width. comfy-table takes several times as long for the same text.
fn render_plain_table(header: &[&str], rows: impl IntoIterator<Item = Vec<Cell>>) -> String {
    let escape_row = |row: Vec<Cell>| row.into_iter().map(|cell| escape_single_line(cell.text.as_bytes())).collect();
    let header: Vec<String> = header.iter().map(|name| (*name).to_owned()).collect();
    let rows: Vec<Vec<String>> = iter::once(header).chain(rows.into_iter().map(escape_row)).collect();
    let mut widths = vec![1; rows.iter().map(Vec::len).max().unwrap_or(0)];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.width().max(*width);
        }
    }
    let mut text = String::new();
    for row in &rows {
        let line_start = text.len();
        let mut padding = 0;
        for (width, cell) in widths.iter().zip(row) {
            text.extend(iter::repeat_n(' ', padding));
            text.push_str(cell);
            padding = width + usize::from(COLUMN_GAP) - cell.width();
        }
        text.truncate(line_start + text[line_start..].trim_end().len());
        text.push('\n');
    }
    text.pop();
    text
}

fn styled_cell(cell: Cell) -> comfy_table::Cell {
    // A line break in a name would look like another row.
    let escaped = comfy_table::Cell::new(escape_single_line(cell.text.as_bytes()));
    if cell.is_problem { escaped.fg(Color::Red) } else { escaped }
}

/// Hides the `dispensable` columns in their order, until the others fit into this width.
fn hide_columns_until_fit(table: &mut Table, header: &[&str], dispensable: &[&str], width: u16) {
    let mut widths = table.column_max_content_widths();
    for name in dispensable {
        if widths.iter().map(|content| content + COLUMN_GAP).sum::<u16>() <= width + COLUMN_GAP {
            break;
        }
        let Some(at) = header.iter().position(|column| column == name) else { continue };
        widths[at] = 0;
        if let Some(column) = table.column_mut(at) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }
}

/// Returns for each column the length of its longest unbreakable word.
fn longest_word_per_column(header: &[&str], rows: &[Vec<comfy_table::Cell>]) -> Vec<u16> {
    let mut longest: Vec<u16> = header.iter().map(|name| longest_unbroken_word(name)).collect();
    for row in rows {
        for (longest, cell) in longest.iter_mut().zip(row) {
            *longest = longest_unbroken_word(&cell.content()).max(*longest);
        }
    }
    longest
}

fn longest_unbroken_word(text: &str) -> u16 {
    let lengths = text.split_whitespace().map(|word| word.chars().count());
    let longest = lengths.filter(|chars| *chars <= UNBROKEN_WORD_CHARS_MAX).max().unwrap_or(0);
    u16::try_from(longest).unwrap_or(0)
}

/// Adds to a time how long ago it was, or how far it is in the future: `2026-12-22T05:09:38.000Z (3 minutes ago)`.
pub(crate) fn with_age(time: &str, now_ms: u64) -> String {
    let Some(ms) = parse_rfc3339(time) else { return time.to_owned() };
    let distance = HumanDuration(Duration::from_millis(ms.abs_diff(now_ms)));
    if ms > now_ms { format!("{time} (in {distance})") } else { format!("{time} ({distance} ago)") }
}

/// Formats milliseconds since 1970 in UTC, without the fraction of a second.
pub(crate) fn to_second(ms: u64) -> String {
    konsul_api::time::rfc3339_with_offset(ms - ms % 1_000, "")
}

/// Returns a text on one line for a table, shortened if it is long.
pub(crate) fn shorten_for_cell(text: &str) -> String {
    let chars_max = if TableLayout::current().is_wide { usize::MAX } else { CELL_CHARS_MAX };
    let rest = if text.chars().nth(chars_max).is_some() { "…" } else { "" };
    text.chars().take(chars_max).flat_map(char::escape_debug).chain(rest.chars()).collect()
}

pub(crate) fn yes_no(yes: bool) -> &'static str {
    if yes { "yes" } else { "no" }
}

/// Formats a number of things: `1 key`, `2 keys`, or `2 policies`.
pub(crate) fn count_with_noun(n: u64, what: &str) -> String {
    if n == 1 {
        return format!("1 {what}");
    }
    match what.strip_suffix('y') {
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{n} {stem}ies"),
        Some(_) | None => format!("{n} {what}s"),
    }
}

/// Formats `name: value` lines with aligned values. Further lines of a value are indented, so that none of them looks like another field.
pub(crate) fn format_fields<V: ToCell>(pairs: &[(&str, V)]) -> String {
    let width = pairs.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let has_colour = TableLayout::current().has_colour;
    let mut lines = Vec::new();
    for (name, value) in pairs {
        let Cell { text, is_problem } = value.cell();
        let text = escape_multiline(text.as_bytes()).replace('\n', &format!("\n{:width$}  ", ""));
        let text = if is_problem && has_colour { format!("\x1b[31m{text}\x1b[0m") } else { text };
        lines.push(format!("{name:<width$}  {text}").trim_end().to_owned());
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::time::rfc3339;

    const HEADER: [&str; 4] = ["NODE", "STATE", "RPC", "HTTP"];

    #[test]
    fn a_noun_agrees_with_its_count() {
        let counted = [(1, "key"), (0, "key"), (1, "policy"), (2, "policy")].map(|(n, what)| count_with_noun(n, what));
        assert_eq!(counted, ["1 key", "0 keys", "1 policy", "2 policies"]);
    }

    fn render_at_width(width: Option<u16>) -> String {
        let row = |name: &str, state: Cell| row(&[&name, &state, &"10.0.0.1:8300", &"http://10.0.0.1:8500"]);
        let rows = [row("n1", Cell::new("alive")), row("n2", problem_cell("down"))];
        render_table(&HEADER, &["HTTP", "RPC"], rows, TableLayout { width, has_colour: false, is_wide: false })
    }

    #[test]
    fn texts_of_clients_are_escaped_and_cannot_look_like_another_row_or_field() {
        let name = "web\n\x1b[2Jdb  10.0.0.2".to_owned();
        assert_eq!(table(&["NAME"], [row(&[&name])]), "NAME\nweb\\n\\x1b[2Jdb  10.0.0.2");
        assert_eq!(
            format_fields(&[("Name", name), ("Id", "7".to_owned())]),
            "Name  web\n      \\x1b[2Jdb  10.0.0.2\nId    7"
        );
    }

    #[test]
    fn errors_are_prefixed_with_the_script_name_if_konsulctl_runs_under_that_name() {
        for (program, prefix) in [("scripts/backup", "scripts/backup"), ("/usr/bin/konsulctl", "Error")] {
            assert_eq!(error_prefix(Some(program.into())), prefix);
        }
    }

    #[test]
    fn a_narrow_terminal_shows_the_columns_that_matter_most() {
        let all = "NODE  STATE  RPC            HTTP\n\
                   n1    alive  10.0.0.1:8300  http://10.0.0.1:8500\n\
                   n2    down   10.0.0.1:8300  http://10.0.0.1:8500";
        for width in [None, Some(200), Some(48)] {
            assert_eq!(render_at_width(width), all, "{width:?}");
        }
        assert_eq!(
            render_at_width(Some(47)),
            "NODE  STATE  RPC\nn1    alive  10.0.0.1:8300\nn2    down   10.0.0.1:8300"
        );
        assert_eq!(render_at_width(Some(20)), "NODE  STATE\nn1    alive\nn2    down");
    }

    #[test]
    fn a_table_in_a_pipe_looks_like_one_on_a_wide_terminal() {
        let rows: [&[&str]; 5] =
            [&["", "日本語", "x"], &["", "e\u{301}\t😀", ""], &["", "", ""], &["", "short"], &["", " a", "b "]];
        let [piped, wide] = [None, Some(200)].map(|width| {
            let rows = rows.map(|row| row.iter().map(Cell::new).collect());
            render_table(&["", "KEY", "VALUE"], &[], rows, TableLayout { width, has_colour: false, is_wide: false })
        });
        assert_eq!(piped, wide);
    }

    #[test]
    fn a_narrow_table_does_not_truncate_ids() {
        let id = "5f2c8a4e-0b1d-4c3e-9a7f-1234567890ab";
        let row = [id, "2026-12-22T01:22:41Z", "a long description of many words", "operator"].map(Cell::new).to_vec();
        let header = ["ID", "TIME", "DESCRIPTION", "POLICIES"];
        let shown =
            render_table(&header, &[], [row], TableLayout { width: Some(80), has_colour: false, is_wide: false });
        assert!(shown.contains(id) && shown.contains("2026-12-22T01:22:41Z"), "{shown}");
    }

    #[test]
    fn a_time_is_shown_with_its_age() {
        let now_ms = 1_800_000_000_000;
        let shown = |ms| with_age(&rfc3339(ms), now_ms).split_once(' ').map(|(_time, age)| age.to_owned());
        let table = [(180_000, "(3 minutes ago)"), (0, "(0 seconds ago)"), (3 * 24 * 3_600_000, "(3 days ago)")];
        for (before_ms, age) in table {
            assert_eq!(shown(now_ms - before_ms).as_deref(), Some(age));
        }
        assert_eq!(shown(now_ms + 7_200_000).as_deref(), Some("(in 2 hours)"));
        assert_eq!(with_age("-", now_ms), "-");
    }

    #[test]
    fn only_problems_are_coloured_and_only_on_a_terminal() {
        let rows = || [vec![Cell::new("alive")], vec![problem_cell("down")]];
        let of =
            |has_colour| render_table(&["STATE"], &[], rows(), TableLayout { width: None, has_colour, is_wide: false });
        assert_eq!(of(false), "STATE\nalive\ndown");
        let coloured = of(true);
        assert!(coloured.starts_with("STATE\nalive\n\x1b[") && coloured.contains("down"), "{coloured:?}");
    }
}
