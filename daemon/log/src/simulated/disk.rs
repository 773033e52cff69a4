//! A disk in memory that loses what was not flushed.

use crate::disk::{Disk, DiskFile};
use crate::format::BLOCK;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

/// Written whole or not at all.
const SECTOR: usize = 512;

/// The disk; a clone is the same disk.
#[derive(Clone)]
pub(super) struct SimulatedDisk(Arc<Mutex<Machine>>);

struct Machine {
    random: StdRng,
    files: BTreeMap<u64, Content>,
    next_file: u64,
    /// As processes see them.
    names: BTreeMap<String, u64>,
    /// As they were when the directory was flushed last, and what has happened since.
    durable_names: BTreeMap<String, u64>,
    changes: Vec<Change>,
    /// Operations until the power is cut.
    ops_until_power_cut: Option<u32>,
    /// One in so many flushes fails.
    failing_flushes: Option<u32>,
    free_bytes: u64,
    /// Each write takes new space, and the old one is free afterwards.
    copies_on_write: bool,
    /// Sectors that the device below still has space for, whatever it promised.
    free_sectors: usize,
    /// Flushes of files and of the directory.
    flushes: u64,
}

#[derive(Default)]
struct Content {
    /// In the page cache.
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors that differ and will be written by the next flush.
    dirty: BTreeSet<usize>,
    /// Sectors whose flush failed: the cache calls them clean.
    lost: BTreeSet<usize>,
    /// Sectors that the device has space for.
    allocated: BTreeSet<usize>,
}

enum Change {
    Set(String, u64),
    Rename(String, String),
    Remove(String),
}

fn power_is_cut() -> io::Error {
    io::Error::other("the power is cut")
}

impl Machine {
    /// Each operation may be the last one, and has then not happened.
    fn count_operation(&mut self) -> io::Result<()> {
        match &mut self.ops_until_power_cut {
            Some(0) => Err(power_is_cut()),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn take_space(&mut self, bytes: u64) -> io::Result<()> {
        match self.free_bytes.checked_sub(bytes) {
            Some(left) => self.free_bytes = left,
            None => return Err(io::Error::from(io::ErrorKind::StorageFull)),
        }
        Ok(())
    }

    fn change_names(names: &mut BTreeMap<String, u64>, change: &Change) {
        match change {
            Change::Set(name, file) => drop(names.insert(name.clone(), *file)),
            Change::Remove(name) => drop(names.remove(name)),
            Change::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }

    fn free_unnamed(&mut self) {
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.files.retain(|file, content| {
            let keep = named.contains(file);
            if !keep {
                self.free_bytes += content.cached.len() as u64;
            }
            keep
        });
    }
}

impl SimulatedDisk {
    pub(super) fn new(seed: u64) -> SimulatedDisk {
        SimulatedDisk(Arc::new(Mutex::new(Machine {
            random: StdRng::seed_from_u64(seed),
            files: BTreeMap::new(),
            next_file: 0,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            changes: Vec::new(),
            ops_until_power_cut: None,
            failing_flushes: None,
            free_bytes: u64::MAX / 2,
            copies_on_write: false,
            free_sectors: usize::MAX,
            flushes: 0,
        })))
    }

    fn machine(&self) -> std::sync::MutexGuard<'_, Machine> {
        self.0.lock().unwrap()
    }

    /// Cuts the power after so many more operations.
    pub(super) fn cut_after(&self, operations: u32) {
        self.machine().ops_until_power_cut = Some(operations);
    }

    /// One in so many flushes of a file fails; `None`: none.
    pub(super) fn fail_flushes(&self, one_in: Option<u32>) {
        self.machine().failing_flushes = one_in;
    }

    /// Makes it a copy-on-write file system, before the log is opened.
    pub(super) fn copy_on_write(&self) {
        self.machine().copies_on_write = true;
    }

    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.machine().free_bytes = bytes;
    }

    /// The device has space for so many more sectors, whatever it promised.
    pub(super) fn set_free_sectors(&self, sectors: usize) {
        self.machine().free_sectors = sectors;
    }

    /// Flushes of files and of the directory until now.
    pub(super) fn flushes(&self) -> u64 {
        self.machine().flushes
    }

    /// The process ended and the machine did not: everything in the page cache is still there.
    pub(super) fn restart_process(&self) {
        let mut machine = self.machine();
        machine.ops_until_power_cut = None;
        machine.free_unnamed();
    }

    /// The machine starts again after a power cut: of what was not flushed, any sectors are there, and a file's last
    /// sector may be torn. Of the names, some first changes happened, and any removal may be undone.
    pub(super) fn restart_machine(&self) {
        let mut guard = self.machine();
        let machine = &mut *guard;
        machine.ops_until_power_cut = None;
        let happened = machine.random.random_range(0..=machine.changes.len());
        let mut names = machine.durable_names.clone();
        for change in machine.changes.drain(..).take(happened) {
            if !matches!(change, Change::Remove(_)) || machine.random.random_bool(0.8) {
                Machine::change_names(&mut names, &change);
            }
        }
        machine.durable_names = names.clone();
        machine.names = names;
        let keeps = [0.0, 0.5, 0.9, 1.0][machine.random.random_range(0..4)];
        for content in machine.files.values_mut() {
            if content.durable.len() < content.cached.len() && machine.random.random_bool(0.5) {
                content.durable.resize(content.cached.len(), 0);
            }
            for sector in std::mem::take(&mut content.dirty) {
                let (begin, end) = (sector * SECTOR, ((sector + 1) * SECTOR).min(content.cached.len()));
                if end > content.durable.len() || !machine.random.random_bool(keeps) {
                    continue;
                }
                if !content.allocated.contains(&sector) {
                    let Some(left) = machine.free_sectors.checked_sub(1) else { continue };
                    machine.free_sectors = left;
                    content.allocated.insert(sector);
                }
                let torn = if machine.random.random_bool(0.05) { (end - begin) / 2 } else { 0 };
                content.durable[begin..end - torn].copy_from_slice(&content.cached[begin..end - torn]);
            }
            content.lost.clear();
            content.cached = content.durable.clone();
        }
        machine.free_unnamed();
    }

    /// The files that have content, for tests that damage them.
    pub(super) fn file_names(&self) -> Vec<String> {
        self.machine().names.keys().cloned().collect()
    }

    pub(super) fn content(&self, name: &str) -> Vec<u8> {
        let machine = self.machine();
        machine.files[&machine.names[name]].cached.clone()
    }

    /// Changes what is on the disk.
    pub(super) fn overwrite(&self, name: &str, at: usize, bytes: &[u8]) {
        let mut machine = self.machine();
        let file = machine.names[name];
        let content = machine.files.get_mut(&file).unwrap();
        content.cached[at..at + bytes.len()].copy_from_slice(bytes);
        content.durable = content.cached.clone();
        content.dirty.clear();
    }

    pub(super) fn delete(&self, name: &str) {
        let mut machine = self.machine();
        machine.names.remove(name);
        machine.durable_names = machine.names.clone();
        machine.changes.clear();
    }
}

pub(super) struct SimulatedFile {
    machine: Arc<Mutex<Machine>>,
    id: u64,
}

impl SimulatedFile {
    fn with<R>(&self, act: impl FnOnce(&mut Machine, &mut Content) -> io::Result<R>) -> io::Result<R> {
        let mut machine = self.machine.lock().unwrap();
        machine.count_operation()?;
        let mut content = machine.files.remove(&self.id).unwrap_or_default();
        let response = act(&mut machine, &mut content);
        machine.files.insert(self.id, content);
        response
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedFile;

    fn names(&self) -> io::Result<Vec<String>> {
        let mut machine = self.machine();
        machine.count_operation()?;
        Ok(machine.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<SimulatedFile> {
        let mut machine = self.machine();
        machine.count_operation()?;
        let id = *machine.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(SimulatedFile { machine: self.0.clone(), id })
    }

    fn create(&self, name: &str) -> io::Result<SimulatedFile> {
        let mut machine = self.machine();
        machine.count_operation()?;
        let id = machine.next_file;
        machine.next_file += 1;
        machine.files.insert(id, Content::default());
        machine.names.insert(name.to_owned(), id);
        machine.changes.push(Change::Set(name.to_owned(), id));
        Ok(SimulatedFile { machine: self.0.clone(), id })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(Change::Rename(from.to_owned(), to.to_owned()), from)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(Change::Remove(name.to_owned()), name)
    }

    fn sync(&self) -> io::Result<()> {
        let mut machine = self.machine();
        machine.count_operation()?;
        machine.flushes += 1;
        machine.durable_names = machine.names.clone();
        machine.changes.clear();
        Ok(())
    }

    fn overwrites_in_place(&self) -> bool {
        !self.machine().copies_on_write
    }
}

impl SimulatedDisk {
    fn change(&self, change: Change, existing: &str) -> io::Result<()> {
        let mut machine = self.machine();
        machine.count_operation()?;
        if !machine.names.contains_key(existing) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Machine::change_names(&mut machine.names, &change);
        machine.changes.push(change);
        Ok(())
    }
}

impl DiskFile for SimulatedFile {
    fn length(&self) -> io::Result<u64> {
        self.with(|_, content| Ok(content.cached.len() as u64))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.with(|_, content| {
            let begin = usize::try_from(offset).unwrap();
            let found = content.cached.get(begin..begin + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
            buffer.copy_from_slice(found);
            Ok(())
        })
    }

    /// A power cut in the middle of a write leaves any part of it in the cache, and of that any part on the disk. Of a write
    /// that does not fit, the first blocks are there.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(|machine, content| {
            let begin = usize::try_from(offset).unwrap();
            assert!(begin + bytes.len() <= content.cached.len(), "a write behind the allocated end");
            let room = if machine.copies_on_write { usize::try_from(machine.free_bytes).unwrap() } else { usize::MAX };
            let written = if room < bytes.len() { &bytes[..room - room % BLOCK] } else { bytes };
            let end = begin + written.len();
            content.cached[begin..end].copy_from_slice(written);
            for sector in begin / SECTOR..end.div_ceil(SECTOR) {
                content.dirty.insert(sector);
                content.lost.remove(&sector);
            }
            if written.len() < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        })
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.with(|machine, content| {
            let length = usize::try_from(length).unwrap();
            if length > content.cached.len() {
                machine.take_space((length - content.cached.len()) as u64)?;
                content.cached.resize(length, 0);
            }
            Ok(())
        })
    }

    /// A device without space refuses a write, or loses its end without an error.
    fn sync(&self) -> io::Result<()> {
        self.with(|machine, content| {
            machine.flushes += 1;
            content.durable.resize(content.cached.len(), 0);
            let fails = machine.failing_flushes.is_some_and(|one_in| machine.random.random_ratio(1, one_in));
            let (mut is_full, mut has_written) = (false, false);
            for sector in std::mem::take(&mut content.dirty) {
                is_full |= machine.free_sectors == 0 && !content.allocated.contains(&sector);
                if is_full || (fails && machine.random.random_bool(0.5)) {
                    content.lost.insert(sector);
                    continue;
                }
                has_written = true;
                if content.allocated.insert(sector) {
                    machine.free_sectors -= 1;
                }
                let (begin, end) = (sector * SECTOR, ((sector + 1) * SECTOR).min(content.cached.len()));
                content.durable[begin..end].copy_from_slice(&content.cached[begin..end]);
            }
            let is_refused = is_full && !has_written;
            if fails || is_refused { Err(io::Error::other("the flush failed")) } else { Ok(()) }
        })
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.with(|_, content| {
            for sector in std::mem::take(&mut content.lost) {
                let (begin, end) = (sector * SECTOR, ((sector + 1) * SECTOR).min(content.durable.len()));
                if begin < end {
                    content.cached[begin..end].copy_from_slice(&content.durable[begin..end]);
                }
            }
            Ok(())
        })
    }
}
