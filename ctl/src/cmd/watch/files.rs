//! `konsulctl watch prefix --directory`: writes the keys as files before the command runs.

use super::{
    directory::{FileAccess, KeyDirectory, Layout},
    file_names::{Files, PrefixFiles, files_of},
    handler::{Handler, Outcome},
    pair_rollout::{Rejection, RejectionEnd, Turn, Verdict},
    rollout_lock::{HeldLock, RolloutLock},
};
use crate::{
    apply::directory::is_lock_key,
    client::Client,
    context::Context,
    exit::usage_error,
    feed::{ChangeFeed, OptionalBody, decode_or_default},
};
use anyhow::bail;
use konsul_api::{
    acl::ModeResponse,
    archive::INDEX_JUMP_DISTANCE,
    kv::{KvEntry, RESTART_TURN_PREFIX},
    text::escape_single_line,
};
use nix::unistd::{Group, User, getegid, geteuid};
use std::{collections::BTreeSet, path::PathBuf};

/// The options of a prefix that becomes files.
#[derive(Debug, clap::Args)]
pub(super) struct DirectoryArgs {
    /// Keep this directory equal to the prefix, with one file for each key. It must be new or empty. It becomes a symbolic link, so that
    /// all files change at once
    #[arg(long, value_name = "DIR", conflicts_with_all = ["partial", "skip_first"])]
    pub(super) directory: Option<PathBuf>,
    /// Keep a plain directory, and replace its files one by one. Choose this for an application that watches the directory with inotify,
    /// and for a mount point
    #[arg(long, requires = "directory")]
    in_place: bool,
    /// Owner of the files [default: the user of this command]
    #[arg(long, value_name = "USER[:GROUP]", requires = "directory", value_parser = parse_owner)]
    owner: Option<Owner>,
    /// Mode of the files
    #[arg(long, requires = "directory", default_value = "600", value_parser = parse_mode)]
    mode: u32,
    /// Change the files and run the command on one host at a time. The next host continues when this service works again here
    #[arg(long, value_name = "SERVICE", requires = "directory")]
    one_at_a_time: Option<String>,
}

#[derive(Debug, Clone, Copy)]
struct Owner {
    uid: u32,
    gid: u32,
}

fn parse_owner(text: &str) -> Result<Owner, String> {
    let (user, group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group)),
        None => (text, None),
    };
    let account = User::from_name(user).ok().flatten();
    let uid = match &account {
        Some(account) => account.uid.as_raw(),
        None => user.parse().map_err(|_| format!("there is no user {user}"))?,
    };
    let gid = match (group, account) {
        (Some(group), _) => parse_group(group)?,
        (None, Some(account)) => account.gid.as_raw(),
        (None, None) => getegid().as_raw(),
    };
    Ok(Owner { uid, gid })
}

/// Accepts the name or the id of a group.
fn parse_group(text: &str) -> Result<u32, String> {
    match Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) | Err(_) => text.parse().map_err(|_| format!("there is no group {text}")),
    }
}

fn parse_mode(text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= 0o777)
        .ok_or_else(|| "a mode is octal, such as 640".to_owned())
}

/// Returns a number that changes with each write or deletion of a setting. A hash of the values would help to guess a password.
fn version_of(body: &OptionalBody) -> u64 {
    let entries: Vec<KvEntry> = decode_or_default(body).unwrap_or_default();
    let settings = entries.iter().filter(|entry| !is_lock_key(entry.name(), entry.flags));
    settings.fold(0, |sum, entry| sum.wrapping_add(entry.modify_index))
}

/// The state of the rollout lock when the wait after a failed test has ended.
enum KeptLock {
    Released,
    /// The previous files fail too. This host still holds the lock, and tests the change again.
    Retest(HeldLock),
}

enum TestEnd {
    Passed,
    NotPassed(Verdict),
    /// The lock stays for the next update, because the standbys take a free one for a passed test.
    Unfinished(Outcome),
}

/// Returns whether the keys may be those of a cluster that waits for its restore. A restore gives all keys a high index.
fn is_of_new_cluster(body: &OptionalBody) -> anyhow::Result<bool> {
    let entries: Vec<KvEntry> = decode_or_default(body)?;
    Ok(entries.iter().map(|entry| entry.modify_index).min().is_none_or(|lowest| lowest < INDEX_JUMP_DISTANCE))
}

/// Gives each state of a prefix to a directory and to the command.
pub(super) struct FileUpdater<'c> {
    prefix: &'c str,
    /// For this datacenter, because a link does not show which cluster is at its other end.
    client: Client,
    directory: KeyDirectory,
    lock: Option<RolloutLock<'c>>,
    /// The files of locks that the directory has.
    lock_paths: BTreeSet<PathBuf>,
    /// Whether the command still has to succeed for the files that the directory has.
    is_command_due: bool,
    /// The last state that is not under test, as the input of the command.
    accepted_body: Option<OptionalBody>,
    /// The files from before the running test.
    previous_files: Option<Files>,
    /// Whether the last test has ended without a result for the other hosts, so that the next one is a repetition.
    is_retry: bool,
    /// The turn in which the last test has failed.
    failed_turn: Option<Turn>,
}

impl<'c> FileUpdater<'c> {
    /// Returns `None` if the options name no directory.
    pub(super) async fn open(
        prefix: &'c str,
        args: &'c DirectoryArgs,
        context: &'c Context,
    ) -> anyhow::Result<Option<FileUpdater<'c>>> {
        let Some(path) = &args.directory else { return Ok(None) };
        if args.one_at_a_time.is_some() && RESTART_TURN_PREFIX.starts_with(prefix) {
            return Err(usage_error(format!(
                "the prefix must not contain {RESTART_TURN_PREFIX}, where the rollout locks are"
            )));
        }
        let Owner { uid, gid } =
            args.owner.unwrap_or_else(|| Owner { uid: geteuid().as_raw(), gid: getegid().as_raw() });
        let layout = if args.in_place { Layout::InPlace } else { Layout::Versions };
        let directory = KeyDirectory::open(path, layout, FileAccess { uid, gid, mode: args.mode })?;
        let mut updater = FileUpdater {
            prefix,
            client: context.client.recreate().with_datacenter(None),
            directory,
            lock: None,
            lock_paths: BTreeSet::new(),
            is_command_due: true,
            accepted_body: None,
            previous_files: None,
            is_retry: false,
            failed_turn: None,
        };
        if let Some(service) = &args.one_at_a_time {
            let lock = RolloutLock::new(service, context).await?;
            // The command is due only if a rollout is unfinished, so that a start of the watch does not restart the application.
            updater.is_command_due = lock.is_held().await?;
            updater.lock = Some(lock);
        }
        Ok(Some(updater))
    }

    /// Returns whether an earlier process has written the files, and has not left a rollout unfinished.
    pub(super) fn has_applied_files(&mut self) -> bool {
        let holds_lock = self.lock.is_some() && self.is_command_due;
        self.directory.exists() && !holds_lock
    }

    fn files(&self, body: &OptionalBody) -> anyhow::Result<PrefixFiles> {
        files_of(self.prefix, decode_or_default(body)?)
    }

    /// Returns the files of a state without those of locks, or `None` if it cannot become files.
    fn settings(&self, body: &OptionalBody) -> Option<Files> {
        let PrefixFiles { mut all, lock_paths } = self.files(body).ok()?;
        all.retain(|path, _| !lock_paths.contains(path));
        Some(all)
    }

    /// Returns whether the directory has these files, apart from those of present and former locks.
    fn has_settings(&mut self, files: &PrefixFiles) -> bool {
        self.directory.has_except(&files.all, |path| {
            files.lock_paths.contains(path) || (self.lock_paths.contains(path) && !files.all.contains_key(path))
        })
    }

    /// Refuses to remove a file for a new cluster, because one that replaces a lost cluster lacks the keys until its restore.
    async fn check_cluster(&mut self, body: &OptionalBody) -> anyhow::Result<()> {
        let Ok(files) = self.files(body) else { return Ok(()) };
        let removed = self.directory.first_removed_by(&files.all);
        let mark = match self.client.get::<ModeResponse>("/v1/acl/mode").await {
            Ok(response) => response.cluster_mark,
            Err(error) if removed.is_some() => return Err(error.into()),
            // These files need no such check, and the next change records their cluster.
            Err(_) => return Ok(()),
        };
        let may_be_rebuilt = match self.directory.cluster() {
            Some(known) => known != mark && is_of_new_cluster(body)?,
            None => files.all.is_empty(),
        };
        if let Some(path) = removed
            && may_be_rebuilt
        {
            bail!(
                "the files may be from another cluster, and this one lacks the key {}{}; restore or write that key, or remove the \
                 directory",
                self.prefix,
                escape_single_line(path.as_os_str().as_encoded_bytes())
            );
        }
        self.directory.set_cluster(&mark)
    }

    fn write(&mut self, files: PrefixFiles) -> anyhow::Result<()> {
        if !self.directory.has(&files.all) {
            self.directory.write(files.all)?;
        }
        self.lock_paths = files.lock_paths;
        Ok(())
    }

    /// Waits until the keys change in a way that needs an update. A change of locks alone is written here and does not end the wait,
    /// because the application may need those files to work again.
    pub(super) async fn changed(&mut self, feed: &mut ChangeFeed<'_>) -> anyhow::Result<()> {
        loop {
            feed.changed().await?;
            let body = feed.read_with_retry().await?.swap_remove(0);
            let Ok(files) = self.files(&body) else { return Ok(()) };
            let have_settings_changed = !self.has_settings(&files);
            if have_settings_changed {
                return Ok(());
            }
            // Only locks have changed, or a restore has brought the keys back. The next update reports a failure.
            if self.check_cluster(&body).await.and_then(|()| self.write(files)).is_err() {
                return Ok(());
            }
        }
    }

    /// Writes the files of this state, and runs the command if it is due. With `--one-at-a-time`, the command runs only under the rollout
    /// lock.
    pub(super) async fn update(
        &mut self,
        body: OptionalBody,
        feed: &mut ChangeFeed<'_>,
        handler: &mut Handler<'_>,
    ) -> anyhow::Result<Outcome> {
        let Some(checked) = handler.unless_stopped(Box::pin(self.check_cluster(&body))).await else {
            return Ok(Outcome::Stopped);
        };
        if let Err(why) = checked {
            return Ok(Outcome::Refused(why));
        }
        // The lock is moved out and put back below, because the calls in between borrow `self` mutably.
        let Some(lock) = self.lock.take() else { return self.write_and_run(body, feed.index(), handler).await };
        let outcome = Box::pin(self.update_in_turn(body, &lock, feed, handler)).await;
        self.lock = Some(lock);
        outcome
    }

    /// The update with `--one-at-a-time`.
    async fn update_in_turn(
        &mut self,
        body: OptionalBody,
        lock: &RolloutLock<'_>,
        feed: &mut ChangeFeed<'_>,
        handler: &mut Handler<'_>,
    ) -> anyhow::Result<Outcome> {
        let Some(ended) = handler.unless_stopped(Box::pin(self.keep_rejection(&body, lock, feed))).await else {
            return Ok(Outcome::Stopped);
        };
        match ended? {
            Some(KeptLock::Released) => return Ok(Outcome::Superseded),
            Some(KeptLock::Retest(held)) => return Box::pin(self.test(body, lock, held, feed, handler)).await,
            None => {}
        }
        match self.files(&body) {
            Err(why) => Ok(Outcome::Refused(why)),
            // At most the files of lock keys have changed, which needs neither the command nor the rollout lock.
            Ok(files) if !self.is_command_due && self.has_settings(&files) => match self.write(files) {
                Ok(()) => {
                    self.accepted_body = Some(body);
                    Ok(Outcome::Handled)
                }
                Err(why) => Ok(Outcome::Refused(why)),
            },
            Ok(_) => self.update_under_lock(body, lock, feed, handler).await,
        }
    }

    /// Returns whether an instance that has worked may be broken now, so that this host has to keep the lock.
    fn may_have_broken_instance(&self, held: HeldLock) -> bool {
        self.is_command_due && held.working_before > 0
    }

    /// Takes the lock, and reads the keys again, because they may have changed while this host waited. If the read fails, it waits until
    /// the keys can be read, and starts over.
    async fn take_and_read(
        &mut self,
        mut known: OptionalBody,
        lock: &RolloutLock<'_>,
        feed: &mut ChangeFeed<'_>,
    ) -> anyhow::Result<(HeldLock, OptionalBody)> {
        loop {
            let held = lock.take(self.directory.exists(), !std::mem::take(&mut self.is_retry)).await?;
            if let Ok(mut bodies) = feed.read().await {
                let body = bodies.swap_remove(0);
                if held.turn != Some(Turn::Copy) || self.settings(&body) == self.settings(&known) {
                    return Ok((held, body));
                }
                // The active instance may not have seen this state yet.
                known = body;
                lock.release(held).await?;
                continue;
            }
            // Keys of another datacenter can be unavailable for a long time, and the lock would block local reboots meanwhile.
            if !self.may_have_broken_instance(held) {
                lock.release(held).await?;
            }
            feed.read_with_retry().await?;
        }
    }

    /// Takes the rollout lock, applies the newest state, and releases the lock when that is safe. A signal ends the waits before and after
    /// the command.
    async fn update_under_lock(
        &mut self,
        body: OptionalBody,
        lock: &RolloutLock<'_>,
        feed: &mut ChangeFeed<'_>,
        handler: &mut Handler<'_>,
    ) -> anyhow::Result<Outcome> {
        let Some(taken) = handler.unless_stopped(self.take_and_read(body, lock, feed)).await else {
            return Ok(Outcome::Stopped);
        };
        let (held, body) = taken?;
        if let Err(why) = Box::pin(self.check_cluster(&body)).await {
            return self.finish_under_lock(Outcome::Refused(why), false, lock, held, feed).await;
        }
        let has_changed = self.files(&body).is_ok_and(|files| !self.has_settings(&files));
        let needs_recovery = self.is_command_due || has_changed;
        if held.is_test() && needs_recovery {
            return Box::pin(self.test(body, lock, held, feed, handler)).await;
        }
        self.previous_files = None;
        self.accepted_body = Some(body.clone());
        let outcome = self.write_and_run(body, feed.index(), handler).await?;
        let finish = self.finish_under_lock(outcome, needs_recovery, lock, held, feed);
        let Some(finished) = handler.unless_stopped(finish).await else { return Ok(Outcome::Stopped) };
        let final_outcome = finished?;
        if matches!(final_outcome, Outcome::Superseded) {
            self.is_command_due = true;
        }
        Ok(final_outcome)
    }

    /// Releases the lock after an update. With `needs_recovery`, a successful update first waits until the instance works again. The lock
    /// stays held if another change arrives during that wait, if the watch stops, or if a failed update may have broken the instance.
    async fn finish_under_lock(
        &mut self,
        outcome: Outcome,
        needs_recovery: bool,
        lock: &RolloutLock<'_>,
        held: HeldLock,
        feed: &mut ChangeFeed<'_>,
    ) -> anyhow::Result<Outcome> {
        match outcome {
            Outcome::Handled if needs_recovery => tokio::select! {
                working = lock.wait_until_working(held) => drop(working?),
                // This may be the correction of a change that has broken the instance.
                changed = Box::pin(self.changed(feed)) => return changed.map(|()| Outcome::Superseded),
            },
            Outcome::Stopped => return Ok(outcome),
            Outcome::Failed(_) | Outcome::Refused(_) if self.may_have_broken_instance(held) => return Ok(outcome),
            // The lock is released at once.
            Outcome::Handled | Outcome::Failed(_) | Outcome::Refused(_) | Outcome::Superseded => {}
        }
        lock.release(held).await?;
        Ok(outcome)
    }

    /// Tests a state on this host of a pair. Unless it passes, the directory gets its previous files back. After a failure, the host keeps
    /// the lock, so that no other host gets the state.
    async fn test(
        &mut self,
        body: OptionalBody,
        lock: &RolloutLock<'_>,
        held: HeldLock,
        feed: &mut ChangeFeed<'_>,
        handler: &mut Handler<'_>,
    ) -> anyhow::Result<Outcome> {
        if self.previous_files.is_none() {
            self.previous_files = self.directory.read_files();
        }
        let end = Box::pin(self.run_test(body.clone(), lock, held, feed, handler)).await;
        if matches!(end, Ok(TestEnd::Passed)) {
            self.previous_files = None;
        }
        // Also before the watch ends, because the next process would take untested files for the previous ones.
        let restored = self.restore_files();
        self.is_command_due = restored.is_err() || matches!(end, Ok(TestEnd::Unfinished(_)));
        let verdict = match end? {
            TestEnd::Passed => {
                self.accepted_body = Some(body);
                return lock.release(held).await.map(|()| Outcome::Handled);
            }
            TestEnd::NotPassed(verdict) => verdict,
            TestEnd::Unfinished(outcome) => return Ok(outcome),
        };
        if let Err(why) = restored {
            return Ok(Outcome::Refused(why));
        }
        // The command may derive other files.
        if let Some(accepted) = self.accepted_body.clone()
            && matches!(handler.run(accepted, feed.index()).await?, Outcome::Stopped)
        {
            return Ok(Outcome::Stopped);
        }
        if verdict == Verdict::Failed {
            self.failed_turn = held.turn;
            lock.reject(held, version_of(&body)).await?;
        } else {
            self.is_retry = true;
            lock.release(held).await?;
        }
        Ok(Outcome::Superseded)
    }

    /// Applies a state, and waits for the result of its test or for the next change.
    async fn run_test(
        &mut self,
        body: OptionalBody,
        lock: &RolloutLock<'_>,
        held: HeldLock,
        feed: &mut ChangeFeed<'_>,
        handler: &mut Handler<'_>,
    ) -> anyhow::Result<TestEnd> {
        match self.write_and_run(body, feed.index(), handler).await? {
            Outcome::Handled => {}
            Outcome::Failed(_) => return Ok(TestEnd::NotPassed(Verdict::Failed)),
            outcome @ (Outcome::Refused(_) | Outcome::Stopped | Outcome::Superseded) => {
                return Ok(TestEnd::Unfinished(outcome));
            }
        }
        let wait = async {
            tokio::select! {
                result = lock.wait_until_working(held) => result.map(Some),
                changed = Box::pin(self.changed(feed)) => changed.map(|()| None),
            }
        };
        let Some(waited) = handler.unless_stopped(wait).await else { return Ok(TestEnd::Unfinished(Outcome::Stopped)) };
        Ok(match waited? {
            Some(Ok(())) => TestEnd::Passed,
            Some(Err(verdict)) => TestEnd::NotPassed(verdict),
            None if held.turn == Some(Turn::Test) => TestEnd::Unfinished(Outcome::Superseded),
            // The next change may be another host's turn.
            None => TestEnd::NotPassed(Verdict::Interrupted),
        })
    }

    /// Writes the files from before the test, if there are any.
    fn restore_files(&mut self) -> anyhow::Result<()> {
        if let Some(files) = self.previous_files.clone()
            && !self.directory.has(&files)
        {
            self.directory.write(files)?;
        }
        self.previous_files = None;
        Ok(())
    }

    /// If a test has failed on this host, waits until the keys have changed or the rejection ends. Returns `None` if none has.
    async fn keep_rejection(
        &mut self,
        body: &OptionalBody,
        lock: &RolloutLock<'_>,
        feed: &mut ChangeFeed<'_>,
    ) -> anyhow::Result<Option<KeptLock>> {
        let Some((held, version)) = lock.rejection().await? else { return Ok(None) };
        // The directory has the previous files again.
        self.is_command_due = false;
        if version == version_of(body) {
            let rejection = self.rejection_of(body, held);
            let end = tokio::select! {
                end = Box::pin(lock.keep_after_failed_test(rejection)) => end.map(Some),
                changed = Box::pin(self.changed_from(body, feed)) => changed.map(|()| None),
            };
            match end? {
                Some(RejectionEnd::Retest) => return Ok(Some(KeptLock::Retest(held))),
                Some(RejectionEnd::Release) => return lock.hand_over(held).await.map(|()| Some(KeptLock::Released)),
                None => {}
            }
        }
        lock.release(held).await.map(|()| Some(KeptLock::Released))
    }

    /// Returns what the failed test of this state has shown.
    fn rejection_of(&mut self, body: &OptionalBody, held: HeldLock) -> Rejection {
        // That is so if the change was undone during its test, or if a crash has lost the previous files.
        let is_same_as_previous = self.files(body).is_ok_and(|files| self.has_settings(&files));
        if held.working_before == 0 || is_same_as_previous {
            Rejection::Inconclusive
        } else if self.failed_turn == Some(Turn::TestNextStart) {
            Rejection::Repeated
        } else {
            Rejection::Proven
        }
    }

    /// Waits until the keys differ from this state, apart from locks.
    async fn changed_from(&self, known: &OptionalBody, feed: &mut ChangeFeed<'_>) -> anyhow::Result<()> {
        let known = self.settings(known);
        while self.settings(&feed.read_with_retry().await?.swap_remove(0)) == known {
            feed.changed().await?;
        }
        Ok(())
    }

    /// Writes the files, and runs the command if the settings have changed, or if it has not succeeded for them yet.
    async fn write_and_run(
        &mut self,
        body: OptionalBody,
        index: u64,
        handler: &mut Handler<'_>,
    ) -> anyhow::Result<Outcome> {
        let files = match self.files(&body) {
            Ok(files) => files,
            Err(why) => return Ok(Outcome::Refused(why)),
        };
        let has_changed = !self.has_settings(&files);
        if let Err(why) = self.write(files) {
            return Ok(Outcome::Refused(why));
        }
        self.is_command_due |= has_changed;
        if !self.is_command_due {
            return Ok(Outcome::Handled);
        }
        let outcome = handler.run(body, index).await?;
        self.is_command_due = !matches!(outcome, Outcome::Handled);
        Ok(outcome)
    }
}
