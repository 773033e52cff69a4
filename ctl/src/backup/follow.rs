//! Continuously copies the log to the backup destination, in segments. Entries that were committed more than
//! some seconds ago survive the loss of all hosts.

use super::{
    SettingsCheck,
    archive::{age::Recipients, daemon::Konsuld},
    destination::{
        bucket::KeysRefused,
        draft::Draft,
        listing,
        location::Location,
        log_end,
        log_retention::{self, Bounds},
    },
    log::{Next, Position},
    log_health::{self, LogHealth},
    report,
    save::{self, Save},
    scheduled_node,
};
use crate::{context::Context, exit::Exit, file::Scratch, interrupt::Stop};
use anyhow::Context as _;
use konsul_api::{
    archive::{BackupKind, SegmentInfo},
    cluster::ClusterStatus,
};
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    time::Duration,
};
use tokio::{sync::Notify, time::sleep};

/// Pause after a failure, and while another node leads.
const PAUSE: Duration = Duration::from_secs(2);
/// Timeout for the remaining log at the end: once for requesting it, and once for writing it.
const LAST: Duration = Duration::from_secs(10);
/// Timeout for each part of it. A running node answers at once. If it has crashed, systemd holds its socket, and restarts it only after
/// this program has ended.
const ANSWER: Duration = Duration::from_secs(1);
/// Maximum number of segments that wait to be written: some gigabytes on the disk of this host.
const WAITING_MAX: usize = 1_000;
/// Maximum number of segments that are written between two maintenance runs.
const UPKEEP_EVERY: u32 = 300;
/// The longest pause between two reports of a failure.
const REPORT_MAX: Duration = Duration::from_secs(15);

/// The options of `konsulctl snapshot follow`, whose help explains them.
#[derive(Debug, Clone)]
pub(crate) struct Follow {
    pub(crate) to: Location,
    pub(crate) scheduled: bool,
    pub(crate) every: Duration,
    pub(crate) once: bool,
    pub(crate) bounds: Bounds,
    pub(crate) recipients: Recipients,
    pub(crate) konsuld: Konsuld,
    pub(crate) check_settings: SettingsCheck,
}

/// Another node archives the log.
#[derive(Debug, thiserror::Error)]
#[error("nothing to do: {0}")]
struct NotItsTurn(String);

struct Waiting {
    facts: SegmentInfo,
    file: Scratch,
    /// Whether it continues a segment, and not an archive.
    continues: bool,
}

/// The state of the two halves. One reads from the node, and the other writes to the backup destination, however slow that is.
struct Follower<'f> {
    args: &'f Follow,
    context: &'f Context,
    /// `None` if it is unknown, or if another node leads.
    position: RefCell<Option<Position>>,
    queue: RefCell<VecDeque<Waiting>>,
    came: Notify,
    /// The last log index that has been written to the destination.
    kept: Cell<u64>,
    /// The node no longer has the log before this index, or that log belongs to an earlier epoch.
    gone: Cell<u64>,
    /// Number of segments that were written since the last maintenance run.
    unseen: Cell<u32>,
    /// The size of these segments.
    unseen_bytes: Cell<u64>,
    is_over: Cell<bool>,
    ended: Notify,
    health: LogHealth,
}

pub(crate) async fn run(args: &Follow, context: &Context) -> anyhow::Result<Exit> {
    let args = &Follow { recipients: args.to.recipients(&args.recipients, context.output)?, ..args.clone() };
    let follower = Follower {
        args,
        context,
        position: RefCell::default(),
        queue: RefCell::default(),
        came: Notify::new(),
        kept: Cell::new(0),
        gone: Cell::new(0),
        unseen: Cell::new(UPKEEP_EVERY),
        unseen_bytes: Cell::new(0),
        is_over: Cell::new(false),
        ended: Notify::new(),
        health: LogHealth::default(),
    };
    let request = async {
        if !args.once {
            let mut stop = Stop::listen()?;
            // After a start, the first segment is written before the first report.
            let pause = args.every.saturating_mul(2).clamp(PAUSE, REPORT_MAX);
            let reports = Box::pin(follower.health.report(pause, args.check_settings, context));
            tokio::select! {
                refused = follower.ask() => return Err(refused),
                never = reports, if args.scheduled && !args.to.is_extra() => match never {},
                () = stop.asked() => {}
            }
        }
        // The log that was written until now is kept before the program ends.
        let rest = if args.once {
            follower.rest().await
        } else {
            tokio::time::timeout(LAST, follower.end()).await.unwrap_or(Ok(()))
        };
        follower.is_over.set(true);
        follower.came.notify_one();
        follower.ended.notify_one();
        // When the service ends, another node may already lead, or none may.
        if args.once { rest } else { Ok(()) }
    };
    let late = async {
        follower.ended.notified().await;
        sleep(LAST).await;
    };
    let keep = async {
        tokio::select! {
            kept = follower.keep() => kept,
            // The nodes still have the remaining log.
            () = late, if !args.once => {
                context.output.warn("the destination accepts no writes: the next start requests what is missing");
                Ok(())
            }
        }
    };
    let done = tokio::try_join!(request, keep);
    if let Some(error) = done.as_ref().err().filter(|error| follower.needs_new_keys(error) && !args.to.is_extra()) {
        report::tell_failure(BackupKind::Log, Some(error), context).await;
    }
    done.map(|_| Exit::Done)
}

impl Follower<'_> {
    /// Requests segments until the keys of the bucket are rejected.
    async fn ask(&self) -> anyhow::Error {
        let mut told = String::new();
        loop {
            let Err(error) = self.next(self.args.every).await else { continue };
            if self.needs_new_keys(&error) {
                return error;
            }
            let text = format!("{error:#}");
            if error.is::<NotItsTurn>() {
                self.health.reading.clear();
            }
            if !error.is::<NotItsTurn>() && !log_health::is_outage(&error) {
                self.health.reading.set(text.clone(), self.context.output);
            } else if text != told {
                self.context.output.note(&format!("{text}; trying again"));
            }
            told = text;
            self.position.replace(None);
            sleep(PAUSE).await;
        }
    }

    /// Returns whether the service has to start again, because only then systemd gives it the present keys of the bucket.
    fn needs_new_keys(&self, error: &anyhow::Error) -> bool {
        self.args.scheduled && error.is::<KeysRefused>()
    }

    /// Requests everything that the log has until now.
    async fn rest(&self) -> anyhow::Result<()> {
        while self.next(Duration::ZERO).await? {}
        Ok(())
    }

    /// Requests the remaining log from a node that still answers. If it is unknown where to continue, the next start finds out.
    async fn end(&self) -> anyhow::Result<()> {
        while self.position.borrow().is_some()
            && tokio::time::timeout(ANSWER, self.next(Duration::ZERO)).await.unwrap_or(Ok(false))?
        {}
        Ok(())
    }

    /// Fails if another host archives the log.
    async fn check_turn(&self) -> anyhow::Result<()> {
        let Follow { to, recipients, .. } = self.args;
        self.health.announce(to, recipients, self.context).await?;
        let other = scheduled_node::other_host(BackupKind::Log, to, self.context).await?;
        other.map_or(Ok(()), |why| Err(NotItsTurn(why).into()))
    }

    /// Returns whether this is the archived log of the cluster, and no further copy.
    async fn is_of_cluster(&self) -> anyhow::Result<bool> {
        let destination = report::known_here(self.context).await?.destination;
        Ok(destination.is_none_or(|at| at.location == self.args.to.reported_name())
            && !report::is_second_copy(self.context).await?)
    }

    /// Requests the next segment. Returns whether there may be more.
    async fn next(&self, every: Duration) -> anyhow::Result<bool> {
        if self.args.scheduled {
            Box::pin(self.check_turn()).await?;
        }
        if self.queue.borrow().len() >= WAITING_MAX {
            sleep(PAUSE).await;
            return Ok(true);
        }
        // Before the log is requested: temporary files, which may be on the same disk, need the same space.
        log_retention::make_room(&self.args.to, 0, self.args.bounds.old_log(), self.context.output).await?;
        let at = self.position.borrow().clone();
        let Some(at) = at else {
            let found = self.find().await?;
            self.position.replace(Some(found));
            return Ok(true);
        };
        // The metric is about the log of the cluster, which a second copy must not hide.
        let kept = if self.is_of_cluster().await? { self.kept.get() } else { 0 };
        let next = at.next(kept, every, self.context).await?;
        self.health.reading.clear();
        match next {
            Next::Nothing => return Ok(false),
            Next::Gone => {
                // The newest archive may reach further than the segments. If it does not, a new archive is made.
                self.gone.set(at.index + 1);
                self.position.replace(None);
            }
            Next::Segment(facts, file) => {
                self.position.replace(Some(Position::behind(&facts)));
                self.queue.borrow_mut().push_back(Waiting { facts: *facts, file, continues: !at.previous.is_empty() });
                self.came.notify_one();
            }
        }
        Ok(true)
    }

    /// Finds the position to continue from: after the newest segment, if the node still has the following entries, otherwise after the
    /// newest archive. If there is no archive, one is made.
    async fn find(&self) -> anyhow::Result<Position> {
        if let Some(waiting) = self.queue.borrow().back()
            && waiting.facts.last >= self.gone.get()
        {
            return Ok(Position::behind(&waiting.facts));
        }
        let status: ClusterStatus = self.context.client.get("/v1/cluster/status").await?;
        let (place, output) = (&self.args.to, self.context.output);
        // A directory is created with its first archive.
        let is_new = place.path().is_some_and(|dir| !dir.exists());
        let list = self.health.reading.unless_quick(Box::pin(listing::all(place, output)), output);
        let (archives, segments) = if is_new { (Vec::new(), Vec::new()) } else { list.await? };
        let is_ours = |cluster: &str, last: u64| cluster == status.cluster_id && last >= self.gone.get();
        let newest = archives.into_iter().find(|archive| is_ours(&archive.cluster_id, archive.index));
        let Some(newest) = newest else {
            let mut save =
                Save::to_shelf(place.clone(), self.args.recipients.clone(), false, self.args.konsuld.clone());
            save.old_log = Some(self.args.bounds.old_log());
            let saved = save::archive(&save, self.args.check_settings, self.context).await?.done()?.archive;
            self.kept.set(saved.index);
            return Ok(Position { index: saved.index, epoch: saved.epoch, previous: String::new() });
        };
        let usable = segments.into_iter().filter(|segment| is_ours(&segment.cluster_id, segment.last));
        let last = usable.filter(|segment| segment.epoch == newest.epoch).max_by_key(|segment| segment.last);
        let at = match last {
            // An archive that was saved while the log was not kept leaves no gap.
            Some(last) => Position { index: last.last, epoch: last.epoch, previous: last.id },
            None => Position { index: newest.index, epoch: newest.epoch, previous: String::new() },
        };
        self.kept.set(at.index);
        Ok(at)
    }

    /// Writes the segments to their destination, in order, until the end. With `--once`, an error ends it.
    async fn keep(&self) -> anyhow::Result<()> {
        let output = self.context.output;
        loop {
            let next = self.queue.borrow_mut().pop_front();
            let Some(waiting) = next else {
                if self.is_over.get() {
                    // Even if no segment was written, another bound may apply than in the last run.
                    if self.args.once {
                        self.maintain().await;
                    }
                    return Ok(());
                }
                self.came.notified().await;
                continue;
            };
            match self.health.writing.unless_quick(Box::pin(self.put(&waiting)), output).await {
                Ok(()) => {
                    self.kept.set(waiting.facts.last);
                    self.health.writing.clear();
                    self.look_after(waiting.facts.bytes).await;
                }
                Err(error) if self.args.once || self.needs_new_keys(&error) => return Err(error),
                Err(error) => {
                    self.health.writing.set(format!("{error:#}"), output);
                    self.queue.borrow_mut().push_front(waiting);
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Maintains the log after a number of new segments, or earlier if they are large. `bytes`: the size of the newest one.
    async fn look_after(&self, bytes: u64) {
        self.unseen.set(self.unseen.get() + 1);
        self.unseen_bytes.set(self.unseen_bytes.get().saturating_add(bytes));
        let is_large = self.unseen_bytes.get() >= self.args.bounds.new_bytes_max(&self.args.to);
        if is_large || self.unseen.get() >= UPKEEP_EVERY {
            self.maintain().await;
        }
    }

    /// Removes or bundles old segments. A failure does not stop the writing of new ones.
    async fn maintain(&self) {
        self.unseen.set(0);
        self.unseen_bytes.set(0);
        if let Err(error) = log_retention::run(&self.args.to, self.args.bounds, self.context).await {
            self.context.output.warn(&format!("old log segments were not removed: {error:#}"));
        }
    }

    async fn put(&self, waiting: &Waiting) -> anyhow::Result<()> {
        let old_log = self.args.bounds.old_log();
        log_retention::make_room(&self.args.to, waiting.facts.bytes, old_log, self.context.output).await?;
        let name = listing::segment_name(&waiting.facts, !self.args.recipients.is_nobody())?;
        let name = if waiting.continues { listing::continuing(&name) } else { name };
        let mut draft = Draft::of_shelf(&self.args.to, name, self.context.output).await?;
        let bytes = std::fs::read(waiting.file.path()).context("read a temporary file")?;
        if self.args.recipients.is_nobody() {
            draft.write(&bytes)?;
        } else {
            let mut encrypting = self.args.recipients.encrypt(draft.handle()?)?;
            encrypting.write(&bytes)?;
            encrypting.finish()?;
        }
        draft.stamped()?.finish().await?;
        // An error would store the segment a second time.
        if self.args.scheduled
            && let Err(error) = Box::pin(log_end::write(&self.args.to, &waiting.facts, self.context.output)).await
        {
            self.context.output.warn(&format!("the end of the log was not recorded for the weekly test: {error:#}"));
        }
        Ok(())
    }
}
