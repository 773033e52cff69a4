//! Sends lines to the journal with a bounded queue and a thread of its own.
//!
//! A journal that does not respond blocks its writers, and must not block a node. Lines therefore wait in the queue. If it is full,
//! new lines are dropped and counted, and their number is logged as soon as the journal accepts lines again.

use super::line;
use konsul_api::sync::lock;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Size of the queue.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Pause between two attempts to reach a journal that is restarting.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The number of lines that this process has dropped.
static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// Returns the number of log lines that were dropped since the start of the process.
pub fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Ordering::Relaxed)
}

/// Accepts lines without blocking. It is cheap to clone.
#[derive(Clone)]
pub(super) struct JournalWriter {
    shared: Arc<SharedQueue>,
}

#[derive(Default)]
struct SharedQueue {
    queue: Mutex<Queue>,
    queue_changed: Condvar,
    /// The number of lines that this relay has dropped.
    dropped_lines: AtomicU64,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Whether a line was removed from the queue, but not sent yet.
    is_sending: bool,
}

impl JournalWriter {
    /// Starts the thread that sends lines to the journal's socket `path`, which must exist.
    pub(super) fn start(path: &Path, node: &str) -> io::Result<JournalWriter> {
        let socket = connect(path)?;
        let shared = Arc::new(SharedQueue::default());
        let sender = SenderThread {
            shared: Arc::clone(&shared),
            path: path.to_owned(),
            node: node.to_owned(),
            socket,
            reported_drops: 0,
        };
        std::thread::Builder::new().name("journal".to_owned()).spawn(move || sender.run())?;
        Ok(JournalWriter { shared })
    }

    /// Adds a line to the queue, or drops it if the queue is full.
    pub(super) fn enqueue_or_drop(&self, line: Vec<u8>) {
        let mut queue = self.shared.queue();
        if queue.bytes + line.len() > QUEUE_BYTES_MAX {
            drop(queue);
            self.shared.dropped_lines.fetch_add(1, Ordering::Relaxed);
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            return;
        }
        queue.bytes += line.len();
        queue.lines.push_back(line);
        drop(queue);
        self.shared.queue_changed.notify_all();
    }

    /// Waits until everything is sent, but not longer than `timeout`.
    pub(super) fn flush(&self, timeout: Duration) {
        let until = Instant::now() + timeout;
        let mut queue = self.shared.queue();
        while queue.is_sending || !queue.lines.is_empty() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let waited = self.shared.queue_changed.wait_timeout(queue, left);
            queue = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl SharedQueue {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }
}

/// The state of the sending thread.
struct SenderThread {
    shared: Arc<SharedQueue>,
    path: PathBuf,
    /// The name of the node, for the lines that this thread writes itself.
    node: String,
    socket: UnixDatagram,
    /// The number of dropped lines that were already reported.
    reported_drops: u64,
}

impl SenderThread {
    fn run(mut self) {
        loop {
            let line = self.next();
            self.send(&line);
            let dropped = self.shared.dropped_lines.load(Ordering::Relaxed);
            if dropped > self.reported_drops {
                let reported = line::dropped_lines_notice(dropped - self.reported_drops, &self.node);
                self.reported_drops = dropped;
                self.send(&reported);
            }
            self.shared.queue().is_sending = false;
            self.shared.queue_changed.notify_all();
        }
    }

    /// Waits for the next line and takes it. The queue counts as sending until the caller resets that.
    fn next(&self) -> Vec<u8> {
        let mut queue = self.shared.queue();
        loop {
            if let Some(line) = queue.lines.pop_front() {
                queue.bytes -= line.len();
                queue.is_sending = true;
                return line;
            }
            queue = self.shared.queue_changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Sends a line. Blocks while the journal does not respond.
    fn send(&mut self, line: &[u8]) {
        loop {
            match self.socket.send(line) {
                Ok(_) => return,
                // The line is too long for a datagram. The journal's protocol allows passing it as a file in memory.
                Err(error) if Errno::from_io_error(&error) == Some(Errno::MSGSIZE) => {
                    if send_as_memfd(&self.socket, line).is_ok() {
                        return;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => {}
            }
            // The journal is restarting or does not respond. Meanwhile lines wait in the queue, or are dropped and counted.
            std::thread::sleep(RETRY_DELAY);
            if let Ok(socket) = connect(&self.path) {
                self.socket = socket;
            }
        }
    }
}

fn connect(path: &Path) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    Ok(socket)
}

fn send_as_memfd(socket: &UnixDatagram, line: &[u8]) -> io::Result<()> {
    let mut file = File::from(memfd_create("konsul-log", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.write_all(line)?;
    // The journal maps the file into memory, and requires seals that prevent changes.
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE | SealFlags::SEAL)?;
    let files = [file.as_fd()];
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&files)), "there is space for one descriptor");
    sendmsg(socket, &[IoSlice::new(&[])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn numbered_line(number: u64) -> Vec<u8> {
        let mut text = Vec::new();
        line::put_field(&mut text, "MESSAGE", format!("{number} {}", "x".repeat(400)).as_bytes());
        text
    }

    fn read(socket: &UnixDatagram) -> BTreeMap<String, String> {
        let mut buffer = vec![0; 1 << 16];
        let length = socket.recv(&mut buffer).expect("a line comes within ten seconds");
        line::parse(&buffer[..length])
    }

    #[test]
    fn a_hanging_journal_blocks_no_thread_and_lost_lines_are_counted_and_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let journal = UnixDatagram::bind(&path).unwrap();
        journal.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let relay = JournalWriter::start(&path, "n1").unwrap();
        // The journal does not read, and there are more lines than the queue and the kernel can hold. If logging blocked, this test
        // would never end.
        let put = 40_000;
        (0..put).for_each(|number| relay.enqueue_or_drop(numbered_line(number)));
        relay.flush(Duration::from_millis(1));
        let dropped = relay.shared.dropped_lines.load(Ordering::Relaxed);
        assert!(dropped > 0 && dropped < put, "{dropped}");
        // The journal reads again. All lines that were not dropped arrive in order, with the number of the others.
        let (mut came, mut reported) = (0, 0);
        let mut last = None;
        while came + reported < put {
            let fields = read(&journal);
            match fields.get("KONSUL_COUNT") {
                Some(count) => {
                    reported += count.parse::<u64>().unwrap();
                    assert_eq!(fields["MESSAGE_ID"], crate::telemetry::events::LINES_DROPPED);
                }
                None => {
                    let number: u64 = fields["MESSAGE"].split(' ').next().unwrap().parse().unwrap();
                    assert!(last.is_none_or(|last| number > last), "{number} after {last:?}");
                    (came, last) = (came + 1, Some(number));
                }
            }
        }
        assert_eq!((came, reported), (put - dropped, dropped));
        relay.enqueue_or_drop(numbered_line(7));
        assert!(read(&journal)["MESSAGE"].starts_with("7 "));
    }

    #[test]
    fn a_restarted_journal_receives_the_waiting_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let before = UnixDatagram::bind(&path).unwrap();
        let relay = JournalWriter::start(&path, "n1").unwrap();
        drop(before);
        std::fs::remove_file(&path).unwrap();
        (0..100).for_each(|number| relay.enqueue_or_drop(numbered_line(number)));
        let after = UnixDatagram::bind(&path).unwrap();
        after.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        for number in 0..100 {
            assert!(read(&after)["MESSAGE"].starts_with(&format!("{number} ")));
        }
        relay.flush(Duration::from_secs(10));
        assert!(relay.shared.queue().lines.is_empty());
    }

    #[test]
    fn a_line_longer_than_a_datagram_is_sent_as_a_sealed_file() {
        use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
        use std::io::{IoSliceMut, Read, Seek};
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let journal = UnixDatagram::bind(&path).unwrap();
        journal.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let relay = JournalWriter::start(&path, "n1").unwrap();
        let mut long = Vec::new();
        line::put_field(&mut long, "MESSAGE", "é".repeat(1 << 20).as_bytes());
        relay.enqueue_or_drop(long.clone());
        let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut nothing = [0; 16];
        let got = recvmsg(&journal, &mut [IoSliceMut::new(&mut nothing)], &mut control, RecvFlags::empty()).unwrap();
        assert_eq!(got.bytes, 0);
        let files: Vec<_> = control
            .drain()
            .flat_map(|message| match message {
                RecvAncillaryMessage::ScmRights(files) => files.collect::<Vec<_>>(),
                _ => Vec::new(),
            })
            .collect();
        let mut file = File::from(files.into_iter().next().expect("a descriptor"));
        let mut content = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut content).unwrap();
        assert!(content == long);
    }
}
