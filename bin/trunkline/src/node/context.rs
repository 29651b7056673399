//! The process handle and the context of a node that runs on the operating system.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use trunkline_cluster::OsProcess;
use trunkline_node::MapCache;
use trunkline_ports::{Identity, NodeContext};
use trunkline_types::{Incarnation, NodeId, SupportedVersions};

use crate::environment::{Environment, NodeSpec};
use crate::events::log_retirement;
use crate::startup_error::STARTUP_ERROR_EXIT_CODE;

/// Creates the node's process handle. `retired` is cancelled when the node stops because it was replaced or removed.
pub(super) fn os_process(spec: &NodeSpec, env: &Environment, retired: CancellationToken) -> OsProcess {
    let (name, retirements) = (spec.name.clone(), env.retirements.clone());
    let on_retirement = move |why: &str| {
        if !retired.is_cancelled() {
            log_retirement(&name, why);
            retired.cancel();
            retirements.notify_one();
        }
    };
    OsProcess::new(abort_handler(spec.name.clone()))
        .with_shards(env.runtimes.shards(spec.role, &spec.datacenter.0))
        .with_node_name(&spec.name)
        .with_refusal_handler(exit_handler(spec.name.clone()))
        .with_retirement_handler(on_retirement)
        .with_failure_timeout(env.options.timeouts.failure)
}

/// Returns the handler for fatal errors, such as a failed fsync. It aborts the process.
fn abort_handler(name: String) -> impl Fn(&str) + Send + Sync + 'static {
    move |why| {
        tracing::error!(node = name, why, "fatal error; aborting the process");
        std::process::abort();
    }
}

/// Returns the handler for unusable state, such as a rolled-back data directory or a binary that is too old.
/// It exits instead of aborting, because a core dump would not help.
fn exit_handler(name: String) -> impl Fn(&str) + Send + Sync + 'static {
    move |why| {
        tracing::error!(node = name, why, "the node cannot continue; exiting");
        // Skip the exit handlers: `std::process::exit` would destroy state that RocksDB's threads still use,
        // and they would abort.
        signal_hook::low_level::exit(STARTUP_ERROR_EXIT_CODE.into());
    }
}

pub(super) fn node_context(
    spec: &NodeSpec,
    env: &Environment,
    process: &OsProcess,
    directory: Option<&trunkline_storage::Directory>,
    cache: &MapCache,
) -> NodeContext {
    let process = process.process();
    // Stateless roles generate a new node ID on every start.
    let (node, boot) = match directory {
        Some(directory) => (directory.node(), directory.incarnation()),
        None => (NodeId(process.random().max(1)), Incarnation::default()),
    };
    let identity = Identity {
        node,
        incarnation: boot,
        role: spec.role,
        datacenter: spec.datacenter.clone(),
        address: spec.advertise.clone(),
        name: spec.name.clone(),
        supported: SupportedVersions::RELEASE,
    };
    let network = env.node_network(&process, &spec.datacenter, spec.role);
    let traces = env.tracer.traces(&spec.name);
    let data_access = env.data_access.clone();
    NodeContext {
        identity: Arc::new(identity),
        process,
        network,
        traces,
        data_access,
        batching: env.batching.for_another_node(),
        load: env.load.for_another_node(),
        map: cache.watch(),
    }
}
