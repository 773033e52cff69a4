//! The command lines that the units make of the settings, and the validation of the settings as a whole.

use super::SnapshotCommand;
use crate::{
    backup_conf::{
        BackupConf, ENV_ARCHIVE_KEEP, ENV_ARCHIVE_OPTIONS, ENV_BACKUP_KEEP, ENV_BACKUP_OPTIONS, ENV_BACKUP_OWN_COPY,
        ENV_BACKUP_TO, ENV_VERIFY_OPTIONS, FileAccess, service_default,
    },
    notification,
    terminal::global_options::GlobalArgs,
};
use clap::{Parser as _, error::ErrorKind};
use konsul_api::archive::DEFAULT_DESTINATION;
use std::path::Path;

/// A command of a backup unit.
#[derive(PartialEq, Eq)]
pub(super) struct UnitCommand {
    /// The words before the destination.
    words: &'static str,
    /// The variables with the options that follow it.
    variables: &'static [&'static str],
}

#[derive(clap::Parser)]
#[command(no_binary_name = true)]
struct UnitCommandLine {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: SnapshotCommand,
}

impl UnitCommand {
    pub(super) const SAVE: Self = Self { words: "save --scheduled --report --to", variables: &[ENV_BACKUP_OPTIONS] };
    pub(super) const PRUNE: Self = Self { words: "prune --scheduled", variables: &[ENV_BACKUP_KEEP] };
    pub(super) const FOLLOW: Self =
        Self { words: "follow --scheduled --to", variables: &[ENV_ARCHIVE_KEEP, ENV_ARCHIVE_OPTIONS] };
    pub(super) const VERIFY: Self =
        Self { words: "verify --scheduled --report --newest", variables: &[ENV_VERIFY_OPTIONS] };

    /// Returns the command with the destination and the options of the settings, or the first mistake in them.
    pub(super) fn parse(&self, conf: &BackupConf) -> Result<(GlobalArgs, SnapshotCommand), String> {
        let to = conf.value(ENV_BACKUP_TO).unwrap_or(DEFAULT_DESTINATION);
        let mut words = vec![to.to_owned()];
        let mut parsed = self.parse_with(&words).map_err(|why| format!("{ENV_BACKUP_TO}: {why}"))?;
        for name in self.variables {
            words.extend(conf.options(name));
            parsed = self.parse_with(&words).map_err(|why| match service_default(name) {
                Some(example) => format!("{name}: {why}; write it like '{example}'"),
                None => format!("{name}: {why}"),
            })?;
        }
        Ok((parsed.global, parsed.command))
    }

    fn parse_with(&self, rest: &[String]) -> Result<UnitCommandLine, String> {
        UnitCommandLine::try_parse_from(self.words.split(' ').chain(rest.iter().map(String::as_str))).map_err(|error| {
            let text = error.to_string();
            let first_line = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            // A stray word is not quoted, because it may be a secret key, and the cluster shows this text.
            let is_about_option = error.kind() == ErrorKind::ValueValidation || first_line.contains("'--");
            if is_about_option { first_line } else { "it has a word that belongs to no option" }.to_owned()
        })
    }
}

/// Returns everything that is wrong, each in one sentence.
pub(crate) fn find_mistakes(conf: &BackupConf) -> Vec<String> {
    let mut found = Vec::new();
    if let Some(destination) = conf.value(ENV_BACKUP_TO) {
        if !Path::new(destination).is_absolute() && !destination.starts_with("s3://") {
            found.push(format!("{ENV_BACKUP_TO} is neither an absolute path nor an address like s3://bucket/prefix"));
        }
        if contains_variable(destination) {
            found.push(format!("{ENV_BACKUP_TO} contains a variable, which is not replaced"));
        }
    }
    if found.is_empty() {
        let commands = [UnitCommand::SAVE, UnitCommand::PRUNE, UnitCommand::FOLLOW, UnitCommand::VERIFY];
        found.extend(commands.iter().filter_map(|command| command.parse(conf).err()));
        found.dedup();
    }
    if conf.value(ENV_BACKUP_OWN_COPY).is_some_and(|own| !["yes", "no"].contains(&own)) {
        found.push(format!("{ENV_BACKUP_OWN_COPY} is neither yes nor no"));
    }
    found.extend(notification::check_settings(conf).err().map(|error| error.to_string()));
    conf.mistakes.iter().cloned().chain(found.iter().map(|mistake| conf.with_setting_names(mistake))).collect()
}

/// A `$` at the end of a name begins no variable.
fn contains_variable(path: &str) -> bool {
    path.split('$').skip(1).any(|rest| !rest.is_empty() && !rest.starts_with('/'))
}

/// Returns the mistakes in the settings of this host, or `None` if it has no settings that this user may read.
pub(super) fn check() -> Option<Vec<String>> {
    let conf = BackupConf::read_configured();
    (conf.file_access == FileAccess::Readable).then(|| find_mistakes(&conf))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistakes_in(file: &str) -> Vec<String> {
        find_mistakes(&BackupConf::parse(file.as_bytes()))
    }

    #[test]
    fn validation_reports_backup_conf_values_that_a_systemd_service_would_refuse() {
        for (file, expected) in [
            ("KONSUL_BACKUP_TO=~/backups", "KONSUL_BACKUP_TO is neither an absolute path"),
            ("KONSUL_BACKUP_TO=", "KONSUL_BACKUP_TO is neither an absolute path"),
            ("KONSUL_BACKUP_TO=/mnt/$HOSTNAME", "KONSUL_BACKUP_TO contains a variable"),
            ("KONSUL_BACKUP_OWN_COPY=true", "KONSUL_BACKUP_OWN_COPY is neither yes nor no"),
            ("KONSUL_BACKUP_OPTIONS=--recipent age1x", "KONSUL_BACKUP_OPTIONS: unexpected argument '--recipent'"),
            ("KONSUL_BACKUP_OPTIONS=age1x", "KONSUL_BACKUP_OPTIONS: "),
            (
                "KONSUL_ARCHIVE_OPTIONS=AGE-SECRET-KEY-1X",
                "KONSUL_ARCHIVE_OPTIONS: it has a word that belongs to no option",
            ),
            ("KONSUL_ARCHIVE_KEEP=--keep-days many", "KONSUL_ARCHIVE_KEEP: invalid value 'many'"),
            (
                "KONSUL_ARCHIVE_KEEP=30d",
                "KONSUL_ARCHIVE_KEEP: it has a word that belongs to no option; write it like '--keep-days 30",
            ),
            ("KONSUL_NOTIFY_TO=ops@example.net", "KONSUL_NOTIFY_TO must begin with"),
        ] {
            let found = mistakes_in(file);
            assert!(matches!(found.as_slice(), [one] if one.starts_with(expected)), "{file}: {found:?}");
        }
        let valid = "KONSUL_BACKUP_TO=s3://b/x\nKONSUL_BACKUP_OPTIONS=--timeout 5m --recipient 'ssh-ed25519 AAAA'\n\
                     KONSUL_ARCHIVE_KEEP=\nKONSUL_VERIFY_OPTIONS=--identity /key\nKONSUL_BACKUP_KEEP=--keep-last 3\n";
        assert_eq!(mistakes_in(valid), [""; 0]);
    }
}
