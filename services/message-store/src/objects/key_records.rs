//! Records in a location which of the operator's keys are the cluster's.
//!
//! | object | meaning | content |
//! |---|---|---|
//! | `<cluster>/keys/<ID>` | The key belongs to the cluster. | the IDs of the keys before it in the key file |
//! | `<cluster>/keys/<ID>.retired` | A store has kept a later key, and has removed this one. | none that is used |
//!
//! A store may use the location if one of its keys is *valid*: recorded and not retired. It then records its other keys.
//!
//! No record is deleted, and no write takes back the meaning of another. A rotation appends a key and later removes an earlier one,
//! so it never retires the last key. The order and the delay of writes thus cannot lock out a store that has followed it.

use bytes::Bytes;
use futures::future::try_join;
use trunkline_ports::objects::ObjectError;
use trunkline_types::archive::ObjectName;
use trunkline_types::{ClusterId, hash64};

use super::location::Location;

/// The state of one key in a location.
#[derive(Debug)]
enum KeyState {
    Unknown,
    /// `earlier` has the IDs in the key's record. It is empty if the record is damaged.
    Valid {
        earlier: Vec<String>,
    },
    Retired,
}

/// The records of some keys in one location.
#[derive(Debug)]
pub(super) struct KeyRecords<'a> {
    location: &'a Location,
    cluster: ClusterId,
    /// In the order of the key file.
    ids: Vec<String>,
    /// The state of each of `ids`.
    states: Vec<KeyState>,
}

impl<'a> KeyRecords<'a> {
    /// Reads the records of the keys `ids`, which are in the order of the key file.
    pub(super) async fn read(
        location: &'a Location,
        cluster: ClusterId,
        ids: Vec<String>,
    ) -> Result<Self, ObjectError> {
        let mut states = Vec::new();
        for id in &ids {
            let record = get_if_present(location, record_path(cluster, id));
            let retirement = get_if_present(location, retirement_path(cluster, id));
            let state = match try_join(record, retirement).await? {
                (_, Some(_)) => KeyState::Retired,
                (Some(record), None) => KeyState::Valid { earlier: decode_ids(&record).unwrap_or_default() },
                (None, None) => KeyState::Unknown,
            };
            states.push(state);
        }
        Ok(Self { location, cluster, ids, states })
    }

    pub(super) fn into_ids(self) -> Vec<String> {
        self.ids
    }

    pub(super) fn has_valid_key(&self) -> bool {
        self.states.iter().any(|state| matches!(state, KeyState::Valid { .. }))
    }

    /// Returns whether the location has no record of any of the keys.
    pub(super) fn is_empty(&self) -> bool {
        self.states.iter().all(|state| matches!(state, KeyState::Unknown))
    }

    /// Records the unknown keys, and retires the earlier keys that are not among these. Writes nothing if that is already done.
    pub(super) async fn update(&self) -> Result<(), ObjectError> {
        for (index, state) in self.states.iter().enumerate() {
            match state {
                KeyState::Unknown => {
                    let path = record_path(self.cluster, &self.ids[index]);
                    self.location.put(path, vec![encode_ids(&self.ids[..index])]).await?;
                }
                KeyState::Valid { earlier } => self.retire_removed(earlier).await?,
                KeyState::Retired => {}
            }
        }
        Ok(())
    }

    async fn retire_removed(&self, earlier: &[String]) -> Result<(), ObjectError> {
        for id in earlier {
            let path = retirement_path(self.cluster, id);
            if !self.ids.contains(id) && get_if_present(self.location, path.clone()).await?.is_none() {
                self.location.put(path, vec![encode_ids(&[])]).await?;
            }
        }
        Ok(())
    }
}

/// Returns the content of a marker or a record: the IDs, separated by spaces, and their hash.
pub(super) fn encode_ids(ids: &[String]) -> Bytes {
    let mut stored = ids.join(" ").into_bytes();
    let hash = hash64(&stored);
    stored.extend(hash.to_be_bytes());
    stored.into()
}

/// Reverses [`encode_ids`]. Returns `None` if the bytes are damaged.
pub(super) fn decode_ids(stored: &[u8]) -> Option<Vec<String>> {
    let (text, hash) = stored.split_last_chunk::<8>()?;
    let is_intact = hash64(text).to_be_bytes() == *hash;
    is_intact.then(|| String::from_utf8_lossy(text).split_whitespace().map(str::to_owned).collect())
}

async fn get_if_present(location: &Location, path: String) -> Result<Option<Bytes>, ObjectError> {
    match location.get(path, None).await {
        Err(ObjectError::Missing) => Ok(None),
        result => result.map(Some),
    }
}

fn record_path(cluster: ClusterId, id: &str) -> String {
    format!("{}/keys/{id}", ObjectName::cluster_folder(cluster))
}

fn retirement_path(cluster: ClusterId, id: &str) -> String {
    format!("{}.retired", record_path(cluster, id))
}
