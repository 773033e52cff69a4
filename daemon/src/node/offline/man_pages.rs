//! Writes the manual pages of the daemon and of its configuration file.

use super::{EXIT_FAILED, command_failure};
use crate::config::{Args, KEYS, Key, SECTIONS};
use clap::CommandFactory as _;
use clap_mangen::{
    Man,
    roff::{Roff, bold, italic, roman},
};
use konsul_replication::telemetry;
use std::io;
use std::path::Path;
use std::process::ExitCode;

pub(super) fn run(dir: &Path) -> ExitCode {
    match write_pages(dir) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let failure = command_failure(format!("write manual pages to {}", dir.display()), &error);
            telemetry::print_before_logging(&failure.message);
            ExitCode::from(EXIT_FAILED)
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the same command makes them again")]
fn write_pages(dir: &Path) -> io::Result<()> {
    std::fs::write(dir.join("konsuld.8"), render_daemon_page()?)?;
    std::fs::write(dir.join("konsul.toml.5"), render_config_page().to_roff())
}

fn render_daemon_page() -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    Man::new(Args::command()).section("8").manual("Konsul").render(&mut page)?;
    let mut more = Roff::new();
    more.control("SH", ["EXIT STATUS"]);
    for (code, meaning) in [
        ("0", "stopped as requested"),
        ("1", "failed; a restart may help"),
        (
            "2",
            "the configuration is wrong, the data directory belongs to another user, or this host has memory pages of more than 16 KiB",
        ),
        ("3", "the node was removed from its cluster"),
        ("4", "the node has left its cluster as requested; only under a service manager, otherwise 3"),
        ("5", "the log or the state needs a newer version: install it"),
        ("130", "stopped by a second signal"),
    ] {
        more.control("TP", []).text([bold(code)]).text([roman(meaning)]);
    }
    more.control("SH", ["FILES"]);
    for (file, meaning) in
        [("/etc/konsul/konsul.toml", "the configuration, see konsul.toml(5)"), ("/var/lib/konsul", "the data")]
    {
        more.control("TP", []).text([italic(file)]).text([roman(meaning)]);
    }
    more.control("SH", ["SEE ALSO"]).text([roman("konsul.toml(5), konsul.service(8), konsulctl(1)")]);
    more.to_writer(&mut page)?;
    Ok(page)
}

fn render_config_page() -> Roff {
    let mut page = Roff::new();
    let version = concat!("konsuld ", env!("CARGO_PKG_VERSION"));
    page.control("TH", ["konsul.toml", "5", "", version, "Konsul"]);
    page.control("SH", ["NAME"]).text([roman("konsul.toml - configuration of konsuld")]);
    page.control("SH", ["SYNOPSIS"]).text([italic("/etc/konsul/konsul.toml")]);
    page.control("SH", ["DESCRIPTION"]).text([roman(
        "A TOML file. Each key is also an environment variable, and a flag of konsuld, --set section.key=value: flags \
         override the environment, which overrides the file. Unknown keys and invalid values are rejected; konsuld \
         --check-config reports each error with its line.",
    )]);
    for (section, about) in SECTIONS {
        page.control("SH", [format!("[{section}]").as_str()]).text([roman(about)]);
        KEYS.iter().filter(|key| key.section() == section).for_each(|key| append_config_key(&mut page, key));
    }
    page.control("SH", ["SEE ALSO"]).text([roman("konsuld(8), konsul.service(8), konsulctl(1)")]);
    page
}

fn append_config_key(page: &mut Roff, key: &Key) {
    page.control("TP", []).text([bold(key.name())]).text([roman(key.doc.join(" "))]);
    let label = if key.has_default { "Default" } else { "Example" };
    let text =
        format!("{label}: {}; {}. ${}", key.default_or_example, key.kind.describe_expected(), key.env_variable());
    page.control("IP", []).text([roman(text)]);
}
