//! Stores the status of a check as the word that clients use.

use konsul_state::CheckStatus;
use serde::{Deserialize, Deserializer, Serializer, de};

pub(crate) fn serialize<S: Serializer>(status: &CheckStatus, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(status.api_name())
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<CheckStatus, D::Error> {
    let word = String::deserialize(from)?;
    CheckStatus::from_api_name(&word).ok_or_else(|| de::Error::custom("unknown status of a check"))
}

/// The same for a status that may be absent.
pub(crate) mod optional {
    use super::{CheckStatus, Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(status: &Option<CheckStatus>, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(status.map_or("", CheckStatus::api_name))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<CheckStatus>, D::Error> {
        Ok(CheckStatus::from_api_name(&String::deserialize(from)?))
    }
}
