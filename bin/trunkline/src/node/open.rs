//! Opens a node's data directory and database.

use std::sync::Arc;

use trunkline_ports::ColumnFamily;
use trunkline_rpc::Process;
use trunkline_storage::{Directory, RocksStorage};
use trunkline_types::Role;

use crate::environment::{Environment, NodeSpec};
use crate::map_cache;
use crate::startup_error::StartupError;

/// A locked data directory and the database in it.
pub(super) type OpenedStorage = (Directory, Arc<RocksStorage>);

/// Opens the data directory of a stateful node, which begins a new incarnation. Returns `None` for stateless
/// roles.
pub(super) async fn open(
    spec: &NodeSpec,
    env: &Environment,
    process: Process,
) -> Result<Option<OpenedStorage>, StartupError> {
    let Some(path) = spec.data.clone() else { return Ok(None) };
    let (role, options, memory) = (spec.role, env.options.clone(), env.memory.clone());
    run_blocking(move || {
        map_cache::check_saved(&path)?;
        let directory = Directory::open(path, role)?;
        let store =
            RocksStorage::open_in(&directory, &column_families(role), &options.storage, &memory, process)?;
        Ok(Some((directory, store)))
    })
    .await
}

/// Returns the column families of a role. All of them are created when the database is first opened.
fn column_families(role: Role) -> Vec<ColumnFamily> {
    match role {
        Role::Push | Role::Pop | Role::Probe => Vec::new(),
        Role::MessageId | Role::SubscriptionPosition => trunkline_consensus::COLUMN_FAMILIES.to_vec(),
        Role::MessageStore => trunkline_message_store::COLUMN_FAMILIES.to_vec(),
    }
}

/// Runs blocking work, such as opening or closing a database, on the blocking thread pool.
#[allow(clippy::disallowed_methods, reason = "opening and closing happen once per start, not in any service")]
pub(super) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("opening or closing the database panicked")
}
