//! The node's identity and its incarnation counter, as stored in the data directory.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use rand::Rng as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use trunkline_types::{Incarnation, NodeId, Role};

use super::{DirectoryError, SequenceFile, Synced, document};
use crate::error::REMEDY;

const IDENTITY_FILE: &str = "identity.json";
const INCARNATION_FILE: &str = "incarnation.json";
/// The layout of the directory. A change of the stored data gets a new feature version instead (ADR 6).
const FORMAT: u64 = 6;

/// The part of `identity.json` that every version can read.
#[derive(Deserialize)]
struct Format {
    format: u64,
}

#[derive(Serialize, Deserialize)]
struct Identity {
    format: u64,
    node: NodeId,
    role: String,
    /// The creation time in milliseconds since the Unix epoch. Informational only.
    created_ms: u64,
}

/// Returns the ID of the directory's node, creating a new identity if there is none.
pub(super) fn open(directory: &Path, role: Role) -> Result<NodeId, DirectoryError> {
    let path = directory.join(IDENTITY_FILE);
    let Some(bytes) = document::load(&path)? else { return create(directory, &path, role) };
    let Format { format } = parse(&path, &bytes)?;
    if format < FORMAT {
        return Err(DirectoryError::Outdated { path: directory.to_owned(), found: format, known: FORMAT });
    }
    if format > FORMAT {
        return Err(DirectoryError::NewerFormat { path: directory.to_owned(), found: format, known: FORMAT });
    }
    let identity: Identity = parse(&path, &bytes)?;
    if identity.role != role.as_str() {
        let path = directory.to_owned();
        return Err(DirectoryError::OtherRole { path, found: identity.role, wanted: role });
    }
    if identity.node == NodeId(0) {
        return Err(DirectoryError::Unreadable { path, why: "a node's id is not 0".into() });
    }
    Ok(identity.node)
}

fn create(directory: &Path, path: &Path, role: Role) -> Result<NodeId, DirectoryError> {
    if directory.join("store").exists() {
        let why = "the directory holds a store and no identity: empty it, and it is a new node".into();
        return Err(DirectoryError::Unreadable { path: directory.to_owned(), why });
    }
    // Write the counter first, so that an identity without a counter always means that a file was removed.
    save(&directory.join(INCARNATION_FILE), &Incarnation::default())?;
    SequenceFile::create(directory, Synced::default())?;
    let node = NodeId(rand::rng().next_u64().max(1));
    save(path, &Identity { format: FORMAT, node, role: role.as_str().to_owned(), created_ms: now_ms() })?;
    Ok(node)
}

/// Increments the incarnation counter durably and returns the new incarnation.
pub(super) fn next_incarnation(directory: &Path) -> Result<Incarnation, DirectoryError> {
    let path = directory.join(INCARNATION_FILE);
    let unreadable = |why: &str| DirectoryError::Unreadable { path: path.clone(), why: why.into() };
    let Some(bytes) = document::load(&path)? else {
        return Err(unreadable(&format!("it is missing. {REMEDY}")));
    };
    let last: Incarnation = parse(&path, &bytes)?;
    let counter = last.counter.checked_add(1).ok_or_else(|| unreadable("the counter has overflowed"))?;
    let incarnation = Incarnation { counter, random: rand::rng().next_u64() };
    save(&path, &incarnation)?;
    Ok(incarnation)
}

fn parse<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T, DirectoryError> {
    serde_json::from_slice(bytes)
        .map_err(|error| DirectoryError::Unreadable { path: path.to_owned(), why: error.to_string() })
}

fn save(path: &Path, value: &impl Serialize) -> Result<(), DirectoryError> {
    let mut bytes = serde_json::to_vec_pretty(value).expect("plain fields become JSON");
    bytes.push(b'\n');
    document::save(path, &bytes)
}

#[allow(clippy::disallowed_methods, reason = "no process port exists yet, and the value is informational")]
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
