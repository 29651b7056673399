//! Moves old messages to the object stores, and keeps those stores complete and free of garbage (docs/internals/archive.md).
//!
//! | module | responsibility |
//! |---|---|
//! | [`sweep`] | Deletes, repairs and rewrites objects. |
//! | [`uploader`] | Takes each due partition through an upload and its commit. |
//! | [`scan`] | Finds the due partitions, and measures the backlog. |
//! | [`monitor`] | Checks the store's locations and the growth of its disk. |
//! | [`turns`] | Decides which due partition this replica uploads next. |
//! | [`policy`] | Decides which messages are due. |
//! | [`ages`] | Reads and caches the commit times that the policy needs. |
//! | [`upload`] | Writes messages as objects to all locations. |
//! | [`source`] | Reads messages with all that an object records about them. |
//! | [`group`] | Calls the ordering group. |
//! | [`partitions`] | Gets the state of the partitions from the worker. |
//! | [`disk`] | Decides whether the disk is short, and estimates when it is full. |
//! | [`context`], [`limits`] | The resources that these tasks share. |
//! | [`status`], [`metrics`] | Report the backlog and the errors. |

mod ages;
mod context;
mod disk;
mod error;
mod group;
mod limits;
mod metrics;
mod monitor;
pub(crate) mod partitions;
mod policy;
mod scan;
mod source;
pub(crate) mod status;
pub(crate) mod sweep;
mod turns;
mod upload;
mod uploader;

use std::sync::Arc;

use prometheus_client::registry::Registry;

use self::context::ArchiveContext;
pub(crate) use self::limits::UploadLimits;
use self::status::ArchiveStatus;
use crate::options::ArchiveOptions;
use crate::rpc_context::RpcContext;

/// Starts the tasks of one worker. They are idle while the cluster map has no locations.
pub(crate) fn start(
    rpc: RpcContext,
    options: ArchiveOptions,
    limits: Arc<UploadLimits>,
    registry: &mut Registry,
) -> Arc<ArchiveStatus> {
    let context = Arc::new(ArchiveContext::new(rpc, options, limits, registry));
    context.rpc.ctx.process.spawn("store-archive-scan", scan::run(uploader::start(&context)));
    // The workers share the disk and the locations.
    if context.rpc.handle.worker == 0 {
        context.rpc.ctx.process.spawn("store-archive-monitor", monitor::run(context.clone()));
    }
    sweep::start(context.clone(), registry);
    context.status.clone()
}
