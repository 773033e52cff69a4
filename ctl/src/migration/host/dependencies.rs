//! Finds what on this host would break without Consul's package, directories and user, and takes over what it can.

use super::{
    consul_placeholder,
    installation::ConsulInstallation,
    services::registrations::konsul_definitions,
    setup::KONSUL_CONFIG_PATH,
    system::{self, ReadableBy, list_dir, systemctl},
    units,
};
use crate::{client::Client, file, host::program, migration::record::ConsulDependents};
use anyhow::{Context as _, ensure};
use nix::unistd::{Group, User, getgrouplist};
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::CString,
    fs::{self, Metadata, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Component, Path, PathBuf},
    process::Command,
};

/// A copy has its original path below this directory.
const CONSUL_FILE_COPIES_DIR: &str = "/etc/konsul/from-consul";
/// A second name for the ids of Consul's user and group, so that handlers keep their files.
const WATCH_USER: &str = "konsul-watch";
/// While this file exists, Konsul may still use the original paths.
const RESTART_NEEDED_FILE: &str = "paths-changed";
const UNIT_DIRECTORIES: [&str; 4] =
    ["/etc/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];
const CRON_DIRECTORIES: [&str; 5] =
    ["/etc/cron.d", "/etc/cron.hourly", "/etc/cron.daily", "/etc/cron.weekly", "/var/spool/cron/crontabs"];
const CONSUL_COMMANDS: &str = "acl catalog event force-leave info join kv leave lock login logout maint members operator reload \
                        services snapshot validate watch";

fn is_separator(letter: char) -> bool {
    letter.is_whitespace() || "\"'`\\=,;:<>|&()[]{}".contains(letter)
}

/// Returns the words of a script, a unit or a configuration, without its comments.
fn words_without_comments(text: &str) -> Vec<&str> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let code = lines.map(|line| line.split_once(" # ").map_or(line, |(code, _)| code));
    code.flat_map(|line| line.split(is_separator)).filter(|word| !word.is_empty()).collect()
}

fn calls_consul(text: &str) -> bool {
    let is_call = |pair: &[&str]| {
        Path::new(pair[0]).ends_with("consul") && CONSUL_COMMANDS.split(' ').any(|command| command == pair[1])
    };
    words_without_comments(text).windows(2).any(is_call)
}

/// Returns the text with the paths of the copies in place of these paths.
fn redirect_paths_to_copies(text: &str, paths: &BTreeSet<&str>) -> String {
    let mut redirected = String::new();
    for piece in text.split_inclusive(is_separator) {
        if paths.contains(piece.trim_end_matches(is_separator)) {
            redirected.push_str(CONSUL_FILE_COPIES_DIR);
        }
        redirected.push_str(piece);
    }
    redirected
}

fn unit_setting_values<'t>(unit: &'t str, name: &'t str) -> impl Iterator<Item = &'t str> {
    let pairs = unit.lines().filter_map(|line| line.split_once('='));
    pairs.filter(move |(key, _)| key.trim() == name).flat_map(|(_, value)| value.split_whitespace())
}

fn read_text(path: &Path) -> Option<String> {
    String::from_utf8(file::read_regular(path).ok()?).ok()
}

fn is_executable(path: &Path, metadata: &Metadata) -> bool {
    metadata.mode() & 0o111 != 0 || has_extension(path, &["sh", "py", "pl", "rb"])
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|actual| extensions.iter().any(|extension| actual == *extension))
}

/// Reads a file as this user, who must not gain a file through a link in Consul's directories.
fn read_as_user(user: &User, path: &Path) -> Option<Vec<u8>> {
    let ids = [format!("--reuid={}", user.uid), format!("--regid={}", user.gid)];
    let output =
        Command::new("setpriv").args(ids).args(["--init-groups", "timeout", "10", "cat"]).arg(path).output().ok()?;
    if output.status.success() { Some(output.stdout) } else { None }
}

/// A file that the takeover writes.
struct FileToWrite {
    content: Vec<u8>,
    uid: u32,
    gid: u32,
    mode: u32,
}

impl FileToWrite {
    fn save(&self, path: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(file::parent_dir(path))?;
        let mut whole = file::AtomicFile::create(path.to_owned())?;
        whole.write(&self.content)?;
        let handle = whole.clone_handle()?;
        fchown(&handle, Some(self.uid), Some(self.gid))?;
        handle.set_permissions(Permissions::from_mode(self.mode))?;
        whole.finish()
    }
}

/// The dependencies of this host, and the changes that end them.
pub(super) struct DependencyTakeover<'h> {
    installation: &'h ConsulInstallation,
    pub(super) dependencies: ConsulDependents,
    copied_files: BTreeMap<PathBuf, FileToWrite>,
    /// The files that name the copies afterwards.
    edited_files: BTreeMap<PathBuf, FileToWrite>,
    watch_user: Option<User>,
}

impl<'h> DependencyTakeover<'h> {
    /// Finds what depends on Consul in Konsul's files, watches, checks, units and cron jobs, and plans the copies. Changes nothing.
    pub(super) async fn plan(installation: &'h ConsulInstallation, konsul: &Client) -> anyhow::Result<Self> {
        let dependencies = ConsulDependents::default();
        let mut plan = Self {
            installation,
            dependencies,
            copied_files: BTreeMap::new(),
            edited_files: BTreeMap::new(),
            watch_user: None,
        };
        let daemon = User::from_name("konsul")?.context("the user konsul does not exist")?;
        for path in list_dir("/etc/konsul/services.d")? {
            if has_extension(&path, &["json", "hcl", "toml"]) {
                plan.plan_copies_for_file(&path, &daemon)?;
            }
        }
        plan.plan_copies_for_file(Path::new(KONSUL_CONFIG_PATH), &daemon)?;
        for unit in &installation.watches {
            plan.scan_watch_unit(unit)?;
        }
        for row in konsul_definitions(konsul).await?.checks.into_iter().filter(|row| !row.is_in_file) {
            plan.scan_command_and_scripts(
                &format!("the check {}", row.check.id),
                &row.job.unwrap_or_default().to_string(),
            );
        }
        plan.scan_unit_files()?;
        for dir in CRON_DIRECTORIES {
            for path in list_dir(dir)?.into_iter().chain(["/etc/crontab".into()]) {
                plan.scan_command_and_scripts(&path.display().to_string(), &read_text(&path).unwrap_or_default());
            }
        }
        Ok(plan)
    }

    /// Returns whether the removal of Consul would delete this path.
    fn is_consul_path(&self, path: &Path) -> bool {
        self.installation.service.owns_path(path)
            && path.is_absolute()
            && !path.starts_with(CONSUL_FILE_COPIES_DIR)
            && file::parent_dir(path).exists()
    }

    /// Names what this text needs of Consul.
    fn scan_text(&mut self, what: &str, text: &str) {
        if calls_consul(text) {
            self.dependencies.remaining.insert(format!("{what} runs `consul`: keep that binary, or use konsulctl"));
        }
        for word in words_without_comments(text) {
            if self.is_consul_path(Path::new(word)) {
                self.dependencies.remaining.insert(format!("{what} uses {word}: keep it, or use another path"));
            }
        }
    }

    /// Scans the text like `scan_text`, and then each script that it names by an absolute path. A planned copy is read in place of the file
    /// on disk.
    fn scan_command_and_scripts(&mut self, what: &str, text: &str) {
        self.scan_text(what, text);
        for word in words_without_comments(text).into_iter().filter(|word| word.starts_with('/')) {
            let path = Path::new(word);
            let script = match self.copied_files.get(path) {
                Some(copy) => String::from_utf8(copy.content.clone()).ok(),
                None if fs::metadata(path).is_ok_and(|metadata| is_executable(path, &metadata)) => read_text(path),
                None => None,
            };
            self.scan_text(word, &script.unwrap_or_default());
        }
    }

    /// Plans copies of the certificates and executables that a file of Konsul names, and the edit that makes it name the copies. Other
    /// files may change, so a copy would be wrong.
    fn plan_copies_for_file(&mut self, path: &Path, user: &User) -> anyhow::Result<()> {
        let Some(text) = read_text(path) else { return Ok(()) };
        let is_config = path == Path::new(KONSUL_CONFIG_PATH);
        let mut copied = BTreeSet::new();
        for word in words_without_comments(&text) {
            let source = Path::new(word);
            let is_in_consul_dir =
                self.is_consul_path(source) && source.components().all(|part| part != Component::ParentDir);
            let Ok(metadata) = fs::metadata(source) else { continue };
            let is_needed = is_config || self.is_client_certificate(source) || is_executable(source, &metadata);
            if is_in_consul_dir && metadata.is_file() && is_needed {
                let is_planned = self.plan_copy(word, &metadata, user);
                if is_planned {
                    copied.insert(word);
                }
            }
        }
        let edited = redirect_paths_to_copies(&text, &copied);
        self.scan_command_and_scripts(&path.display().to_string(), &edited);
        if edited != text {
            let metadata = fs::metadata(path).with_context(|| format!("read {}", path.display()))?;
            let edit =
                FileToWrite { content: edited.into(), uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() };
            self.edited_files.insert(path.to_owned(), edit);
        }
        Ok(())
    }

    /// A watch shows a certificate if Consul has only HTTPS.
    fn is_client_certificate(&self, path: &Path) -> bool {
        self.installation.identity.as_ref().is_some_and(|identity| path == identity.cert || path == identity.key)
    }

    /// Plans a copy of one file. Returns whether the user will be able to read it.
    fn plan_copy(&mut self, source: &str, metadata: &Metadata, user: &User) -> bool {
        let Some(content) = read_as_user(user, Path::new(source)) else { return false };
        let target = format!("{CONSUL_FILE_COPIES_DIR}{source}");
        let gid = user.gid.as_raw();
        // The copy may already be planned for a user of another group, and a file has only one. Then this user gets access as its owner
        // or as everyone, if the original allows that, and otherwise keeps using the original.
        if let Some(copy) = self.copied_files.get_mut(Path::new(&target))
            && copy.gid != gid
        {
            let is_owner = metadata.uid() == user.uid.as_raw();
            let is_public = metadata.mode() & 0o004 != 0;
            if is_owner {
                copy.uid = metadata.uid();
            } else if is_public {
                copy.mode |= metadata.mode() & 0o005;
            }
            return is_owner || is_public;
        }
        self.dependencies.taken_over.insert(format!("{source}: copied to {target}; renew or change it there"));
        let mode = if is_executable(Path::new(source), metadata) { 0o750 } else { 0o640 };
        self.copied_files.insert(target.into(), FileToWrite { content, uid: 0, gid, mode });
        true
    }

    /// Plans copies of the files that a watch names, and a new user with the id of the one that it runs as.
    fn scan_watch_unit(&mut self, unit: &str) -> anyhow::Result<()> {
        let path = PathBuf::from(format!("/etc/systemd/system/{unit}.d/50-konsul-migrate.conf"));
        let text = read_text(&path).unwrap_or_default();
        let Some(uid) = unit_setting_values(&text, "User").find_map(|id| id.parse::<u32>().ok()) else { return Ok(()) };
        let Some(user) = User::from_uid(uid.into())? else {
            self.dependencies
                .remaining
                .insert(format!("{unit} runs as the deleted user {uid}: name another in {}", path.display()));
            return Ok(());
        };
        self.plan_copies_for_file(&path, &user)?;
        let instance = unit.trim_start_matches("konsul-watch@").trim_end_matches(".service");
        self.plan_copies_for_file(Path::new(&format!("/etc/konsul/watch-{instance}.conf")), &user)?;
        if !user.uid.is_root() {
            let name = &user.name;
            self.dependencies.taken_over.insert(format!(
                "{unit} runs as {name}: the new user {WATCH_USER} has the same id. Name it in rules of sudo, and delete \
                 the old one with `userdel --force {name}`"
            ));
            self.watch_user = Some(user);
        }
        Ok(())
    }

    /// Records the units that depend on Consul or run as its user. It reads their files, because systemd knows only loaded units.
    fn scan_unit_files(&mut self) -> anyhow::Result<()> {
        let consul = self.installation.service.unit.as_str();
        for dir in UNIT_DIRECTORIES {
            for path in list_dir(dir)? {
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                let unit = name.trim_end_matches(".d");
                if unit == consul || unit.starts_with("konsul") {
                    continue;
                }
                let is_drop_in_dir = unit != name && path.is_dir();
                let files = if is_drop_in_dir { list_dir(&path)? } else { vec![path] };
                let text = files.iter().filter_map(|file| read_text(file)).collect::<Vec<_>>().join("\n");
                let names_consul = |key: &&str| unit_setting_values(&text, key).any(|other| other == consul);
                let dependency = ["Requires", "BindsTo", "Requisite", "Wants", "After"].into_iter().find(names_consul);
                if let Some(key) = dependency {
                    self.dependencies
                        .taken_over
                        .insert(format!("{key}={consul} of {unit}: that name stays, and waits for Konsul"));
                }
                if dependency.is_some() || dir.starts_with("/etc") {
                    self.scan_command_and_scripts(unit, &text);
                }
                if unit_setting_values(&text, "User").any(|user| user == "consul") {
                    self.dependencies
                        .remaining
                        .insert(format!("{unit} runs as consul: keep that user, or name another"));
                }
            }
        }
        Ok(())
    }

    /// Makes the planned changes, and restarts Konsul and its watches if their files were edited. A marker file records that the restart
    /// is due, so that a repeated call still performs it.
    pub(super) async fn apply(&self) -> anyhow::Result<()> {
        if let Some(user) = &self.watch_user {
            add_watch_user(user).await?;
        }
        let restart_marker = system::state_path(RESTART_NEEDED_FILE);
        if !self.edited_files.is_empty() {
            system::write_file_durably(&restart_marker, "", ReadableBy::Root)?;
        }
        for (path, new) in self.copied_files.iter().chain(&self.edited_files) {
            new.save(path).with_context(|| format!("write {}", path.display()))?;
        }
        consul_placeholder::make_placeholder_permanent(self.installation).await?;
        if restart_marker.exists() {
            // Konsul would not start again with a mistake in its configuration.
            program::run_async("konsuld", &["--print-config"]).await?;
            ensure!(
                units::try_reserve_konsul_restart().await,
                "Konsul has to restart, and the cluster cannot spare it yet"
            );
            let watches = self.installation.watches.iter().map(String::as_str);
            systemctl(&["try-restart", "konsul.service"].into_iter().chain(watches).collect::<Vec<_>>()).await?;
        }
        system::remove_file_durably(&restart_marker)
    }
}

/// Creates the group and the user [`WATCH_USER`], unless they exist. They get the same ids and supplementary groups as `original`.
async fn add_watch_user(original: &User) -> anyhow::Result<()> {
    let gid = format!("--gid={}", original.gid);
    if Group::from_name(WATCH_USER)?.is_none() {
        program::run_async("groupadd", &["--system", "--non-unique", &gid, WATCH_USER]).await?;
    }
    if User::from_name(WATCH_USER)?.is_none() {
        let groups = getgrouplist(&CString::new(original.name.as_str())?, original.gid)?;
        let groups: Vec<String> = groups.iter().filter(|gid| **gid != original.gid).map(ToString::to_string).collect();
        let identity = [&format!("--uid={}", original.uid), &gid, "--groups", &groups.join(","), WATCH_USER];
        let options = ["--system", "--non-unique", "--no-create-home", "--home-dir=/", "--shell=/usr/sbin/nologin"];
        program::run_async("useradd", &[options, identity].concat()).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirecting_paths_to_their_copies_matches_whole_paths_only_and_is_idempotent() {
        let paths = BTreeSet::from(["/c/a"]);
        let once = redirect_paths_to_copies(r#"["/c/a", "sh \"/c/a\"; /c/a.old /x/c/a"]"#, &paths);
        assert_eq!(
            once,
            format!(r#"["{CONSUL_FILE_COPIES_DIR}/c/a", "sh \"{CONSUL_FILE_COPIES_DIR}/c/a\"; /c/a.old /x/c/a"]"#)
        );
        assert_eq!(redirect_paths_to_copies(&once, &paths), once);
    }

    #[test]
    fn calls_of_the_consul_binary_are_detected_and_other_uses_of_the_word_are_ignored() {
        for text in ["a=$(consul kv get b)", "[\n\"/usr/bin/consul\",\n\"members\"]"] {
            assert!(calls_consul(text), "{text}");
        }
        for text in ["# consul reload", "a = 1 # from consul kv", "dig web.service.consul info", "chown consul /a"] {
            assert!(!calls_consul(text), "{text}");
        }
    }
}
