//! Validates `backup.conf` as a whole: its lines, and the command lines that the units make of its values.

use super::SnapshotCommand;
use crate::{
    backup_conf::{
        BackupConf, ENV_ARCHIVE_KEEP, ENV_ARCHIVE_OPTIONS, ENV_BACKUP_KEEP, ENV_BACKUP_OPTIONS, ENV_BACKUP_OWN_COPY,
        ENV_BACKUP_TO, ENV_VERIFY_OPTIONS, FileAccess,
    },
    notification,
    terminal::global_options::GlobalArgs,
};
use clap::{Args as _, Subcommand as _, error::ErrorKind};
use std::path::Path;

/// Each variable with options, and the command to which a unit appends them.
const UNIT_COMMAND_BY_VARIABLE: [(&str, &str); 5] = [
    (ENV_BACKUP_OPTIONS, "save --scheduled --report --to /"),
    (ENV_BACKUP_KEEP, "prune --scheduled /"),
    (ENV_ARCHIVE_KEEP, "follow --scheduled --to /"),
    (ENV_ARCHIVE_OPTIONS, "follow --scheduled --to /"),
    (ENV_VERIFY_OPTIONS, "verify --scheduled --report --newest /"),
];

/// Returns everything that is wrong, each in one sentence.
pub(crate) fn find_mistakes(conf: &BackupConf) -> Vec<String> {
    let mut found = conf.mistakes.clone();
    if let Some(destination) = conf.value(ENV_BACKUP_TO) {
        if !Path::new(destination).is_absolute() && !destination.starts_with("s3://") {
            found.push(format!("{ENV_BACKUP_TO} is neither an absolute path nor an address like s3://bucket/prefix"));
        }
        if contains_variable(destination) {
            found.push(format!("{ENV_BACKUP_TO} contains a variable, which systemd does not replace"));
        }
    }
    if conf.value(ENV_BACKUP_OWN_COPY).is_some_and(|own| !["yes", "no"].contains(&own)) {
        found.push(format!("{ENV_BACKUP_OWN_COPY} is neither yes nor no"));
    }
    for (name, command) in UNIT_COMMAND_BY_VARIABLE.into_iter().filter(|(name, _)| conf.value(name).is_some()) {
        found.extend(options_parse_error(command, conf.options(name)).map(|why| format!("{name}: {why}")));
    }
    found.extend(notification::check_settings(conf).err().map(|error| error.to_string()));
    found
}

/// A `$` at the end of a name begins no variable.
fn contains_variable(path: &str) -> bool {
    path.split('$').skip(1).any(|rest| !rest.is_empty() && !rest.starts_with('/'))
}

/// Returns why the parser of the command line refuses these options, if it does.
fn options_parse_error(command: &str, options: Vec<String>) -> Option<String> {
    let parser = SnapshotCommand::augment_subcommands(GlobalArgs::augment_args(
        clap::Command::new("snapshot").no_binary_name(true),
    ));
    let error = parser.try_get_matches_from(command.split(' ').map(str::to_owned).chain(options)).err()?;
    let text = error.to_string();
    let first_line = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    // A stray word is not quoted, because it may be a secret key, and the cluster shows this text.
    let is_about_option = error.kind() == ErrorKind::ValueValidation || first_line.contains("'--");
    let reason = if is_about_option { first_line } else { "it has a word that belongs to no option" };
    Some(reason.to_owned())
}

/// Returns the mistakes in the settings of this host, or `None` if it has no file with settings that this user may read.
pub(super) fn check() -> Option<Vec<String>> {
    let conf = BackupConf::read_file_only();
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
            ("KONSUL_NOTIFY_TO=ops@example.net", "KONSUL_NOTIFY_TO must begin with"),
        ] {
            let found = mistakes_in(file);
            assert!(matches!(found.as_slice(), [one] if one.starts_with(expected)), "{file}: {found:?}");
        }
        let valid = "KONSUL_BACKUP_TO=s3://b/x\nKONSUL_BACKUP_OPTIONS=--timeout 5m --recipient 'ssh-ed25519 AAAA'\n\
                     KONSUL_ARCHIVE_KEEP=\nKONSUL_VERIFY_OPTIONS=--identity /key\nKONSUL_BACKUP_KEEP=--keep-last 3\n";
        assert_eq!(mistakes_in(valid), [""; 0]);
    }

    #[test]
    fn the_commands_used_for_validation_match_those_in_the_systemd_units() {
        let units = [
            include_str!("../../../../systemd/konsul-backup.service"),
            include_str!("../../../../systemd/konsul-archive.service"),
            include_str!("../../../../systemd/konsul-verify.service"),
        ];
        let units = units.concat().replace("${KONSUL_BACKUP_TO}", "/");
        for (name, command) in UNIT_COMMAND_BY_VARIABLE {
            let is_it =
                |line: &str| line.contains(&format!("snapshot {command} ")) && line.contains(&format!(" ${name}"));
            assert!(units.lines().any(is_it), "{name}");
        }
    }
}
