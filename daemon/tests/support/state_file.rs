//! The file of a node's state, and seeded damage in it.

use super::Node;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const PAGE_BYTES: usize = 4096;

impl Node {
    /// Returns the file of the state, whose directory changes with each rebuild.
    pub(crate) fn state_file(&self) -> PathBuf {
        let files = fs::read_dir(&self.state_dir).unwrap().map(|entry| entry.unwrap().path().join("data.mdb"));
        let [file] = files.filter(|file| file.exists()).collect::<Vec<_>>().try_into().unwrap();
        file
    }

    /// Damages one page of the state in one of five ways. `older` is the same file at an earlier time. The file is changed in place,
    /// because the node may have mapped it.
    pub(crate) fn damage_state(&self, older: &[u8], seed: u64) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let file = File::options().read(true).write(true).open(self.state_file()).unwrap();
        let bytes = usize::try_from(file.metadata().unwrap().len()).unwrap();
        let start = rng.random_range(0..bytes.min(older.len()) / PAGE_BYTES) * PAGE_BYTES;
        let offset = u64::try_from(start).unwrap();
        let mut page = [0; PAGE_BYTES];
        file.read_exact_at(&mut page, offset).unwrap();
        match seed % 5 {
            0 => page.fill(0),
            1 => rng.fill_bytes(&mut page),
            2 => page[rng.random_range(0..PAGE_BYTES)] ^= 1 << rng.random_range(0..8),
            3 => page.copy_from_slice(&older[start..start + PAGE_BYTES]),
            _ => return file.set_len(offset).unwrap(),
        }
        file.write_all_at(&page, offset).unwrap();
    }
}
