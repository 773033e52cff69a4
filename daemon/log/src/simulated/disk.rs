//! A disk in memory that loses what was not flushed.

use crate::disk::{Disk, DiskFile};
use crate::format::BLOCK_BYTES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

/// Written whole or not at all.
const SECTOR_BYTES: usize = 512;

/// The disk; a clone is the same disk.
#[derive(Clone)]
pub(super) struct SimulatedDisk {
    state: Arc<Mutex<SimulatedDiskState>>,
    during_directory_flush: Arc<Mutex<Option<Work>>>,
}

type Work = Box<dyn FnOnce() + Send>;

struct SimulatedDiskState {
    random: StdRng,
    files_by_id: BTreeMap<u64, FileContent>,
    next_file_id: u64,
    /// As processes see them.
    file_ids_by_name: BTreeMap<String, u64>,
    /// As they were when the directory was flushed last, and what has happened since.
    durable_ids_by_name: BTreeMap<String, u64>,
    unsynced_name_changes: Vec<DirEntryChange>,
    /// Operations until the power is cut.
    ops_until_power_cut: Option<u32>,
    /// One in so many flushes fails.
    flush_fails_one_in: Option<u32>,
    free_bytes: u64,
    /// Each write takes new space, and the old one is free afterwards.
    copies_on_write: bool,
    /// Sectors that the device below still has space for, whatever it promised.
    device_free_sectors: usize,
    /// Flushes of files and of the directory.
    flush_count: u64,
}

#[derive(Default)]
struct FileContent {
    /// In the page cache.
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors that differ and will be written by the next flush.
    dirty_sectors: BTreeSet<usize>,
    /// Sectors whose flush failed: the cache calls them clean.
    lost_sectors: BTreeSet<usize>,
    /// Sectors that the device has space for.
    allocated_sectors: BTreeSet<usize>,
}

enum DirEntryChange {
    Create(String, u64),
    Rename(String, String),
    Remove(String),
}

fn power_cut_error() -> io::Error {
    io::Error::other("the power is cut")
}

impl SimulatedDiskState {
    /// Each operation may be the last one, and has then not happened.
    fn count_operation(&mut self) -> io::Result<()> {
        match &mut self.ops_until_power_cut {
            Some(0) => Err(power_cut_error()),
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

    fn apply_name_change(names: &mut BTreeMap<String, u64>, change: &DirEntryChange) {
        match change {
            DirEntryChange::Create(name, file) => drop(names.insert(name.clone(), *file)),
            DirEntryChange::Remove(name) => drop(names.remove(name)),
            DirEntryChange::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }

    fn free_unlinked_files(&mut self) {
        let named: BTreeSet<u64> = self.file_ids_by_name.values().copied().collect();
        self.files_by_id.retain(|file, content| {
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
        let state = SimulatedDiskState {
            random: StdRng::seed_from_u64(seed),
            files_by_id: BTreeMap::new(),
            next_file_id: 0,
            file_ids_by_name: BTreeMap::new(),
            durable_ids_by_name: BTreeMap::new(),
            unsynced_name_changes: Vec::new(),
            ops_until_power_cut: None,
            flush_fails_one_in: None,
            free_bytes: u64::MAX / 2,
            copies_on_write: false,
            device_free_sectors: usize::MAX,
            flush_count: 0,
        };
        SimulatedDisk { state: Arc::new(Mutex::new(state)), during_directory_flush: Arc::default() }
    }

    fn machine(&self) -> std::sync::MutexGuard<'_, SimulatedDiskState> {
        self.state.lock().unwrap()
    }

    /// Cuts the power after so many more operations.
    pub(super) fn cut_power_after(&self, operations: u32) {
        self.machine().ops_until_power_cut = Some(operations);
    }

    /// One in so many flushes of a file fails; `None`: none.
    pub(super) fn fail_flushes(&self, one_in: Option<u32>) {
        self.machine().flush_fails_one_in = one_in;
    }

    /// Makes it a copy-on-write file system, before the log is opened.
    pub(super) fn enable_copy_on_write(&self) {
        self.machine().copies_on_write = true;
    }

    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.machine().free_bytes = bytes;
    }

    /// The device has space for so many more sectors, whatever it promised.
    pub(super) fn set_free_sectors(&self, sectors: usize) {
        self.machine().device_free_sectors = sectors;
    }

    /// Stalls the whole disk in the next flush of the directory, until `work` has returned.
    pub(super) fn stall_directory_flush(&self, work: impl FnOnce() + Send + 'static) {
        *self.during_directory_flush.lock().unwrap() = Some(Box::new(work));
    }

    /// Flushes of files and of the directory until now.
    pub(super) fn flush_count(&self) -> u64 {
        self.machine().flush_count
    }

    /// The process ended and the machine did not: everything in the page cache is still there.
    pub(super) fn restart_process(&self) {
        let mut machine = self.machine();
        machine.ops_until_power_cut = None;
        machine.free_unlinked_files();
    }

    /// The machine starts again after a power cut: of what was not flushed, any sectors are there, and a file's last
    /// sector may be torn. Of the names, some first changes happened, and any removal may be undone.
    pub(super) fn restart_machine(&self) {
        let mut guard = self.machine();
        let machine = &mut *guard;
        machine.ops_until_power_cut = None;
        let happened = machine.random.random_range(0..=machine.unsynced_name_changes.len());
        let mut names = machine.durable_ids_by_name.clone();
        for change in machine.unsynced_name_changes.drain(..).take(happened) {
            if !matches!(change, DirEntryChange::Remove(_)) || machine.random.random_bool(0.8) {
                SimulatedDiskState::apply_name_change(&mut names, &change);
            }
        }
        machine.durable_ids_by_name = names.clone();
        machine.file_ids_by_name = names;
        let keeps = [0.0, 0.5, 0.9, 1.0][machine.random.random_range(0..4)];
        for content in machine.files_by_id.values_mut() {
            if content.durable.len() < content.cached.len() && machine.random.random_bool(0.5) {
                content.durable.resize(content.cached.len(), 0);
            }
            for sector in std::mem::take(&mut content.dirty_sectors) {
                let begin = sector * SECTOR_BYTES;
                let end = ((sector + 1) * SECTOR_BYTES).min(content.cached.len());
                if end > content.durable.len() || !machine.random.random_bool(keeps) {
                    continue;
                }
                if !content.allocated_sectors.contains(&sector) {
                    let Some(left) = machine.device_free_sectors.checked_sub(1) else { continue };
                    machine.device_free_sectors = left;
                    content.allocated_sectors.insert(sector);
                }
                let torn = if machine.random.random_bool(0.05) { (end - begin) / 2 } else { 0 };
                content.durable[begin..end - torn].copy_from_slice(&content.cached[begin..end - torn]);
            }
            content.lost_sectors.clear();
            content.cached = content.durable.clone();
        }
        machine.free_unlinked_files();
    }

    /// The files that have content, for tests that damage them.
    pub(super) fn file_names(&self) -> Vec<String> {
        self.machine().file_ids_by_name.keys().cloned().collect()
    }

    pub(super) fn content(&self, name: &str) -> Vec<u8> {
        let machine = self.machine();
        machine.files_by_id[&machine.file_ids_by_name[name]].cached.clone()
    }

    /// Changes what is on the disk.
    pub(super) fn overwrite(&self, name: &str, at: usize, bytes: &[u8]) {
        let mut machine = self.machine();
        let file = machine.file_ids_by_name[name];
        let content = machine.files_by_id.get_mut(&file).unwrap();
        content.cached[at..at + bytes.len()].copy_from_slice(bytes);
        content.durable = content.cached.clone();
        content.dirty_sectors.clear();
    }

    pub(super) fn delete(&self, name: &str) {
        let mut machine = self.machine();
        machine.file_ids_by_name.remove(name);
        machine.durable_ids_by_name = machine.file_ids_by_name.clone();
        machine.unsynced_name_changes.clear();
    }
}

pub(super) struct SimulatedFile {
    machine: Arc<Mutex<SimulatedDiskState>>,
    id: u64,
}

impl SimulatedFile {
    fn with_content<R>(
        &self,
        act: impl FnOnce(&mut SimulatedDiskState, &mut FileContent) -> io::Result<R>,
    ) -> io::Result<R> {
        let mut machine = self.machine.lock().unwrap();
        machine.count_operation()?;
        let mut content = machine.files_by_id.remove(&self.id).unwrap_or_default();
        let response = act(&mut machine, &mut content);
        machine.files_by_id.insert(self.id, content);
        response
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedFile;

    fn list_files(&self) -> io::Result<Vec<String>> {
        let mut machine = self.machine();
        machine.count_operation()?;
        Ok(machine.file_ids_by_name.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<SimulatedFile> {
        let mut machine = self.machine();
        machine.count_operation()?;
        let id = *machine.file_ids_by_name.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(SimulatedFile { machine: self.state.clone(), id })
    }

    fn create(&self, name: &str) -> io::Result<SimulatedFile> {
        let mut machine = self.machine();
        machine.count_operation()?;
        let id = machine.next_file_id;
        machine.next_file_id += 1;
        machine.files_by_id.insert(id, FileContent::default());
        machine.file_ids_by_name.insert(name.to_owned(), id);
        machine.unsynced_name_changes.push(DirEntryChange::Create(name.to_owned(), id));
        Ok(SimulatedFile { machine: self.state.clone(), id })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change_name(DirEntryChange::Rename(from.to_owned(), to.to_owned()), from)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change_name(DirEntryChange::Remove(name.to_owned()), name)
    }

    fn sync(&self) -> io::Result<()> {
        let mut machine = self.machine();
        machine.count_operation()?;
        machine.flush_count += 1;
        if let Some(work) = self.during_directory_flush.lock().unwrap().take() {
            work();
        }
        machine.durable_ids_by_name = machine.file_ids_by_name.clone();
        machine.unsynced_name_changes.clear();
        Ok(())
    }

    fn overwrites_in_place(&self) -> bool {
        !self.machine().copies_on_write
    }
}

impl SimulatedDisk {
    fn change_name(&self, change: DirEntryChange, existing: &str) -> io::Result<()> {
        let mut machine = self.machine();
        machine.count_operation()?;
        if !machine.file_ids_by_name.contains_key(existing) {
            return Err(io::ErrorKind::NotFound.into());
        }
        SimulatedDiskState::apply_name_change(&mut machine.file_ids_by_name, &change);
        machine.unsynced_name_changes.push(change);
        Ok(())
    }
}

impl DiskFile for SimulatedFile {
    fn length(&self) -> io::Result<u64> {
        self.with_content(|_, content| Ok(content.cached.len() as u64))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.with_content(|_, content| {
            let begin = usize::try_from(offset).unwrap();
            let found = content.cached.get(begin..begin + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
            buffer.copy_from_slice(found);
            Ok(())
        })
    }

    /// A power cut in the middle of a write leaves any part of it in the cache, and of that any part on the disk. Of a write
    /// that does not fit, the first blocks are there.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with_content(|machine, content| {
            let begin = usize::try_from(offset).unwrap();
            assert!(begin + bytes.len() <= content.cached.len(), "a write behind the allocated end");
            let room = if machine.copies_on_write { usize::try_from(machine.free_bytes).unwrap() } else { usize::MAX };
            let written = if room < bytes.len() { &bytes[..room - room % BLOCK_BYTES] } else { bytes };
            let end = begin + written.len();
            content.cached[begin..end].copy_from_slice(written);
            for sector in begin / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
                content.dirty_sectors.insert(sector);
                content.lost_sectors.remove(&sector);
            }
            if written.len() < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        })
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.with_content(|machine, content| {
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
        self.with_content(|machine, content| {
            machine.flush_count += 1;
            content.durable.resize(content.cached.len(), 0);
            let fails = machine.flush_fails_one_in.is_some_and(|one_in| machine.random.random_ratio(1, one_in));
            let mut is_full = false;
            let mut has_written = false;
            for sector in std::mem::take(&mut content.dirty_sectors) {
                is_full |= machine.device_free_sectors == 0 && !content.allocated_sectors.contains(&sector);
                if is_full || (fails && machine.random.random_bool(0.5)) {
                    content.lost_sectors.insert(sector);
                    continue;
                }
                has_written = true;
                if content.allocated_sectors.insert(sector) {
                    machine.device_free_sectors -= 1;
                }
                let begin = sector * SECTOR_BYTES;
                let end = ((sector + 1) * SECTOR_BYTES).min(content.cached.len());
                content.durable[begin..end].copy_from_slice(&content.cached[begin..end]);
            }
            let is_refused = is_full && !has_written;
            if fails || is_refused { Err(io::Error::other("the flush failed")) } else { Ok(()) }
        })
    }

    fn drop_cache(&self) -> io::Result<()> {
        self.with_content(|_, content| {
            for sector in std::mem::take(&mut content.lost_sectors) {
                let begin = sector * SECTOR_BYTES;
                let end = ((sector + 1) * SECTOR_BYTES).min(content.durable.len());
                if begin < end {
                    content.cached[begin..end].copy_from_slice(&content.durable[begin..end]);
                }
            }
            Ok(())
        })
    }
}
