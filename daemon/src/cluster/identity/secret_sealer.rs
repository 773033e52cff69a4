//! Encrypts secrets in the replicated state. They are sealed with data keys, which are sealed with the members' sealing key.
//!
//! With these two levels, a new sealing key changes one small record instead of every secret. Each new sealing key also adds a
//! new data key, so a stolen old sealing key cannot open secrets that are sealed later.

use super::cluster_ca::{ClusterCa, ClusterCaError, StoredCa};
use crate::cluster::ca::{SealingError, SealingKey, SealingKeyId};
use konsul_state::{DecodeError, Reader, View, WriteClusterRecord, Writer, decode_versioned, encode_versioned, fields};

/// The record's key in the replicated state.
const DATA_KEYS_RECORD_KEY: &str = "data-key";
const RECORD_VERSION: u8 = 1;
/// How often sealing is tried, because another node may create the first data key at the same time.
const SEAL_ATTEMPTS_MAX: usize = 5;

/// A sealed data key.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DataKey {
    /// Sequence number, from 1. Each sealed secret contains the number of its key.
    number: u64,
    sealing_key_id: SealingKeyId,
    sealed_key: Vec<u8>,
}

/// The data keys, and the index of the last change of their record; 0: there is no record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct DataKeys {
    keys: Vec<DataKey>,
    index: u64,
}

/// Seals and opens secrets. Cheap to clone.
#[derive(Clone)]
pub struct SecretSealer(ClusterCa);

impl SecretSealer {
    /// Creates the sealer of a cluster that has its own CA.
    pub fn of(ca: &ClusterCa) -> SecretSealer {
        SecretSealer(ca.clone())
    }

    /// Returns whether the cluster has certificate files and no join token yet. Until then it has no CA, and cannot seal.
    pub fn lacks_join_tokens(&self) -> bool {
        self.0.tls().lacks_join_tokens()
    }

    /// Seals a secret with the newest data key. The same `purpose` is required to open it.
    pub async fn seal(&self, secret: &[u8], purpose: &[u8]) -> Result<Vec<u8>, ClusterCaError> {
        for _ in 0..SEAL_ATTEMPTS_MAX {
            let data_keys = self.read_data_keys()?;
            if let Some(newest) = data_keys.keys.last() {
                let data_key = self.unseal_data_key(newest, self.cluster_id())?;
                let mut sealed = Writer::new();
                sealed.u64(newest.number);
                sealed.raw(&data_key.seal(secret, purpose)?);
                return Ok(sealed.into_vec());
            }
            // There is no data key yet. The next attempt uses the one that this node, or a faster one, creates now.
            match self.reseal_and_add_data_key(&data_keys).await {
                Ok(()) | Err(ClusterCaError::ConcurrentChange) => {}
                Err(error) => return Err(error),
            }
        }
        Err(ClusterCaError::ConcurrentChange)
    }

    /// Opens the result of [`SecretSealer::seal`].
    pub fn unseal(&self, sealed: &[u8], purpose: &[u8]) -> Result<Vec<u8>, ClusterCaError> {
        self.unseal_with(&self.read_data_keys()?, self.cluster_id(), sealed, purpose)
    }

    /// Opens a secret from an archived state, also of another cluster. This node needs the sealing key that was in use then.
    pub fn unseal_archived(
        &self,
        (archive, cluster_id): (&View, [u8; 16]),
        sealed: &[u8],
        purpose: &[u8],
    ) -> Result<Vec<u8>, ClusterCaError> {
        self.unseal_with(&data_keys_in(archive)?, cluster_id, sealed, purpose)
    }

    fn unseal_with(
        &self,
        data_keys: &DataKeys,
        cluster_id: [u8; 16],
        sealed: &[u8],
        purpose: &[u8],
    ) -> Result<Vec<u8>, ClusterCaError> {
        let mut from = Reader::new(sealed);
        let number = from.u64("data key number")?;
        let key = data_keys.keys.iter().find(|key| key.number == number);
        let key = self.unseal_data_key(key.ok_or(ClusterCaError::NoDataKey { number })?, cluster_id)?;
        Ok(key.unseal(from.rest(), purpose)?)
    }

    /// Returns the ids of the sealing keys that the data keys are sealed with. Members need them.
    pub(super) fn required_sealing_key_ids(&self) -> Result<Vec<SealingKeyId>, ClusterCaError> {
        Ok(self.read_data_keys()?.keys.iter().map(|key| key.sealing_key_id).collect())
    }

    /// Seals the data keys again after the CA's sealing key has changed. Runs on the leader.
    pub async fn reseal_if_rotated(&self) -> Result<(), ClusterCaError> {
        let Some(StoredCa { record, .. }) = self.0.read_record()? else { return Ok(()) };
        let data_keys = self.read_data_keys()?;
        let Some(newest) = data_keys.keys.last() else { return Ok(()) };
        if newest.sealing_key_id == record.active().sealing_key_id {
            return Ok(());
        }
        match self.reseal_and_add_data_key(&data_keys).await {
            // The state was restored from a cluster whose sealing key is lost. The old secrets can no longer be decrypted.
            Err(ClusterCaError::NoSealingKey { id, .. })
                if record.generations().iter().all(|generation| generation.sealing_key_id != id) =>
            {
                tracing::warn!(key = %id, "a sealing key is lost, so the secrets of existing access tokens cannot be \
                                           displayed");
                let fresh = new_data_key(self.cluster_id(), newest.number + 1, &self.active_sealing_key()?)?;
                self.write_data_keys(vec![fresh], data_keys.index).await
            }
            outcome => outcome,
        }
    }

    /// Seals the data keys with the current sealing key, and adds a new one.
    async fn reseal_and_add_data_key(&self, data_keys: &DataKeys) -> Result<(), ClusterCaError> {
        let sealing_key = self.active_sealing_key()?;
        let mut keys = Vec::new();
        for key in &data_keys.keys {
            let data_key = self.unseal_data_key(key, self.cluster_id())?;
            let sealed_key = sealing_key.seal(&data_key.to_bytes(), &associated_data(self.cluster_id(), key.number))?;
            keys.push(DataKey { number: key.number, sealing_key_id: sealing_key.id(), sealed_key });
        }
        let newest_number = data_keys.keys.last().map_or(0, |key| key.number);
        keys.push(new_data_key(self.cluster_id(), newest_number + 1, &sealing_key)?);
        self.write_data_keys(keys, data_keys.index).await
    }

    fn active_sealing_key(&self) -> Result<SealingKey, ClusterCaError> {
        let StoredCa { record, .. } = self.0.read_record()?.ok_or(ClusterCaError::NoCa)?;
        self.0.sealing_key(record.active().sealing_key_id)
    }

    fn unseal_data_key(&self, key: &DataKey, cluster_id: [u8; 16]) -> Result<SealingKey, ClusterCaError> {
        let sealing_key = self.0.sealing_key(key.sealing_key_id)?;
        let opened = sealing_key.unseal(&key.sealed_key, &associated_data(cluster_id, key.number))?;
        let bytes = opened.try_into().map_err(|_| DecodeError::Invalid { what: "data key" })?;
        Ok(SealingKey::from_bytes(bytes))
    }

    fn cluster_id(&self) -> [u8; 16] {
        self.0.consensus().identity().cluster_id
    }

    fn read_data_keys(&self) -> Result<DataKeys, ClusterCaError> {
        data_keys_in(&self.0.consensus().state().view()?)
    }

    async fn write_data_keys(&self, keys: Vec<DataKey>, index: u64) -> Result<(), ClusterCaError> {
        let value = encode_versioned(RECORD_VERSION, &keys);
        let written = self
            .0
            .consensus()
            .propose(&WriteClusterRecord { key: DATA_KEYS_RECORD_KEY.as_bytes(), value: &value, index })
            .await?;
        if !written.outcome {
            return Err(ClusterCaError::ConcurrentChange);
        }
        // Wait until this node has applied the change, because the next call reads the record from its state.
        self.0.consensus().watches().until_applied(written.index).await;
        Ok(())
    }
}

fn new_data_key(cluster_id: [u8; 16], number: u64, sealing_key: &SealingKey) -> Result<DataKey, SealingError> {
    let sealed_key = sealing_key.seal(&SealingKey::create()?.to_bytes(), &associated_data(cluster_id, number))?;
    Ok(DataKey { number, sealing_key_id: sealing_key.id(), sealed_key })
}

/// Binds a data key to its cluster: it cannot be opened for another one.
fn associated_data(cluster_id: [u8; 16], number: u64) -> Vec<u8> {
    [b"konsul data key v1".as_slice(), &cluster_id, &number.to_le_bytes()].concat()
}

fn data_keys_in(view: &View) -> Result<DataKeys, ClusterCaError> {
    let Some((value, index)) = view.cluster_record(DATA_KEYS_RECORD_KEY.as_bytes())? else {
        return Ok(DataKeys::default());
    };
    Ok(DataKeys { keys: decode(value)?, index: index.get() })
}

fields!(DataKey { number, sealing_key_id, sealed_key });

fn decode(record: &[u8]) -> Result<Vec<DataKey>, DecodeError> {
    decode_versioned(RECORD_VERSION, "record of the data keys", record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    #[test]
    fn records_round_trip_and_version_1_stays_readable() {
        let key = |number| DataKey { number, sealing_key_id: SealingKeyId([5; 8]), sealed_key: vec![6; 3] };
        let all = vec![key(1), key(2)];
        assert_eq!(decode(&encode_versioned(RECORD_VERSION, &all)), Ok(all.clone()));
        let first: Vec<u8> = [[1, 1, 1].as_slice(), &[5; 8], &[3, 6, 6, 6]].concat();
        assert_eq!(decode(&first), Ok(vec![key(1)]));
        fuzz(&[encode_versioned(RECORD_VERSION, &all)], |bytes| drop(decode(bytes)));
    }
}
