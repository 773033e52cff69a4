//! Manual pages with the usual sections.

use clap::Command;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};
use std::io;

/// Exit codes that all commands share. The help of some commands lists more.
const EXIT_CODES: [(&str, &str); 4] =
    [("0", "done"), ("1", "failed"), ("2", "wrong usage: nothing was tried"), ("10", "the cluster has no leader")];

/// Returns the page of one command. The first words of each paragraph after the options decide its section.
pub(super) fn render_page(command: Command) -> io::Result<Vec<u8>> {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let has_subcommands = command.has_subcommands();
    let man = Man::new(command).manual("Konsul");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if has_subcommands {
        man.render_subcommands_section(&mut page)?;
    }
    let paragraphs: Vec<&str> = help.split("\n\n").map(str::trim_end).filter(|text| !text.is_empty()).collect();
    let starting_with = |word: &'static str| paragraphs.iter().copied().filter(move |text| text.starts_with(word));
    let is_note = |text: &&str| !["Exit code", "Examples:", "Environment:"].iter().any(|word| text.starts_with(word));
    let mut more = Roff::new();
    add_section(&mut more, "NOTES", paragraphs.iter().copied().filter(is_note));
    add_section(&mut more, "ENVIRONMENT", starting_with("Environment:"));
    more.control("SH", ["EXIT STATUS"]);
    for (code, meaning) in EXIT_CODES {
        more.control("TP", []).text([bold(code)]).text([roman(meaning)]);
    }
    for further_codes in starting_with("Exit code") {
        more.control("PP", []).text([roman(further_codes.replace('\n', " "))]);
    }
    add_section(&mut more, "EXAMPLES", starting_with("Examples:"));
    more.control("SH", ["SEE ALSO"]).text([roman("konsulctl(1), konsuld(8), konsul.toml(5), konsul.service(8)")]);
    more.to_writer(&mut page)?;
    Ok(page)
}

/// Adds a section, unless it has no paragraphs. A paragraph that begins with `Examples:` or `Environment:` loses that line and keeps its
/// other line breaks. Any other paragraph becomes running text.
fn add_section<'t>(page: &mut Roff, heading: &str, paragraphs: impl Iterator<Item = &'t str>) {
    for (at, text) in paragraphs.enumerate() {
        if at == 0 {
            page.control("SH", [heading]);
        }
        if let Some(("Examples" | "Environment", lines)) = text.split_once(":\n") {
            page.control("nf", []);
            for line in lines.lines() {
                page.text([roman(line.trim_start())]);
            }
            page.control("fi", []);
        } else {
            page.control("PP", []).text([roman(text.replace('\n', " "))]);
        }
    }
}
