//! Opens a node's data directory and database.

use std::sync::Arc;

use trunkline_ports::{Process, Space};
use trunkline_storage::{Directory, RocksStorage};
use trunkline_types::Role;

use super::{Plan, Surroundings};
use crate::refusal::Refusal;

/// A locked data directory and the database in it.
pub(super) type Opened = (Directory, Arc<RocksStorage>);

/// Opens the data directory of a stateful node, which begins a new incarnation. Returns `None` for stateless
/// roles.
pub(super) async fn open(
    plan: &Plan,
    surroundings: &Surroundings,
    process: Process,
) -> Result<Option<Opened>, Refusal> {
    let Some(path) = plan.data.clone() else { return Ok(None) };
    let (role, options, memory) = (plan.role, surroundings.options.clone(), surroundings.memory.clone());
    in_background(move || {
        let directory = Directory::open(path, role)?;
        let store = RocksStorage::open_in(&directory, &spaces(role), &options.storage, &memory, process)?;
        Ok(Some((directory, store)))
    })
    .await
}

/// Returns the column families of a role. All of them are created when the database is first opened.
fn spaces(role: Role) -> Vec<Space> {
    match role {
        Role::Push | Role::Pop | Role::Probe => Vec::new(),
        Role::MessageId | Role::SubscriptionPosition => trunkline_consensus::SPACES.to_vec(),
        Role::MessageStore => trunkline_message_store::SPACES.to_vec(),
    }
}

/// Runs blocking work, such as opening or closing a database, on the blocking thread pool.
#[allow(clippy::disallowed_methods, reason = "opening and closing happen once per start, not in any service")]
pub(super) async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("opening or closing the database panicked")
}
