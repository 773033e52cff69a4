//! Stores the state of each bootstrap token that this node has held, in one file of its data directory.

use super::election::Vote;
use crate::cluster::token::{Token, TokenId};
use konsul_replication::durable::{self, DurableError};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "bootstrap-tokens.json";

/// The progress with one token. It has no `Debug`, because it may contain the secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TokenState {
    /// The nodes elect their founder. `contacts`: the addresses that this node has learned from them.
    Voting { vote: Vote, contacts: Vec<String> },
    /// This node was elected, and its cluster is not complete yet.
    Founding(Founding),
    /// The token has formed a cluster, which may be found at these addresses.
    Used { contacts: Vec<String> },
}

/// The data with which a founder completes its cluster after a restart.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub(super) cluster_id: [u8; 16],
    pub cluster_version: u32,
    pub(super) rpc_address: String,
    /// The other nodes join only a founder that proves the token, and an operator may have typed it.
    #[serde(with = "token_text")]
    pub token: Token,
}

/// The reason why the file cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is damaged; remove it, together with any bootstrap token of this host")]
    Damaged { path: PathBuf, source: serde_json::Error },
}

/// The file and its content.
pub(super) struct TokenFile {
    path: PathBuf,
    states_by_id: BTreeMap<String, TokenState>,
}

impl TokenFile {
    pub(super) fn load(data_dir: &Path) -> Result<TokenFile, TokenFileError> {
        let path = data_dir.join(FILE_NAME);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => b"{}".to_vec(),
            Err(source) => return Err(TokenFileError::Read { path, source }),
        };
        match serde_json::from_slice(&bytes) {
            Ok(states_by_id) => Ok(TokenFile { path, states_by_id }),
            Err(source) => Err(TokenFileError::Damaged { path, source }),
        }
    }

    pub(super) fn state(&self, id: TokenId) -> Option<&TokenState> {
        self.states_by_id.get(id.as_str())
    }

    /// Returns whether this token has elected a founder.
    pub(super) fn is_used(&self, id: TokenId) -> bool {
        matches!(self.state(id), Some(TokenState::Founding(_) | TokenState::Used { .. }))
    }

    pub(super) fn foundings(&self) -> impl Iterator<Item = &Founding> {
        self.states_by_id.values().filter_map(|state| match state {
            TokenState::Founding(founding) => Some(founding),
            TokenState::Voting { .. } | TokenState::Used { .. } => None,
        })
    }

    /// Writes the state to disk. It blocks, so that a task cannot be cancelled between the write and the change in memory.
    pub(super) fn store(&mut self, id: TokenId, state: TokenState) -> Result<(), DurableError> {
        let mut changed = self.states_by_id.clone();
        changed.insert(id.to_string(), state);
        durable::write(&self.path, &serde_json::to_vec(&changed).expect("it consists of texts and numbers"))?;
        self.states_by_id = changed;
        Ok(())
    }
}

mod token_text {
    use super::Token;
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(token: &Token, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&token.render())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Token, D::Error> {
        Token::parse(&String::deserialize(from)?).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "konsul-bootstrap-v1.abcdefg2.3.gaytemzugu3doobzmfrggzdfmztwq2lk.ccy6";

    #[test]
    fn a_used_token_is_remembered_without_its_secret() {
        let dir = tempfile::tempdir().unwrap();
        let token = Token::parse(TOKEN).unwrap();
        let id = token.id();
        let founding = Founding { cluster_id: [7; 16], cluster_version: 6, rpc_address: "h:1".to_owned(), token };
        TokenFile::load(dir.path()).unwrap().store(id, TokenState::Founding(founding.clone())).unwrap();
        let mut file = TokenFile::load(dir.path()).unwrap();
        assert!(file.is_used(id) && file.foundings().eq([&founding]));
        file.store(id, TokenState::Used { contacts: vec!["h:2".to_owned()] }).unwrap();
        let text = std::fs::read_to_string(dir.path().join(FILE_NAME)).unwrap();
        assert_eq!(text, r#"{"abcdefg2":{"used":{"contacts":["h:2"]}}}"#);
        assert!(TokenFile::load(dir.path()).unwrap().is_used(id));
    }

    #[test]
    fn a_damaged_file_is_not_taken_for_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE_NAME), "").unwrap();
        assert!(matches!(TokenFile::load(dir.path()), Err(TokenFileError::Damaged { .. })));
    }
}
