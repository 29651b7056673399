//! Moves old messages to the object stores, and keeps those stores complete and free of garbage (docs/internals/archive.md).
//!
//! | module | responsibility |
//! |---|---|
//! | [`sweep`] | Deletes, repairs and rewrites objects. |
//! | [`uploader`] | Takes each due partition through an upload and its commit. |
//! | [`scan`] | Lists the partitions that may be due, and measures the backlog. |
//! | [`policy`] | Decides which messages are due. |
//! | [`turns`] | Decides when this replica uploads, and when it pauses. |
//! | [`upload`] | Writes messages as objects to all locations. |
//! | [`source`] | Reads messages with all that an object records about them. |
//! | [`group`] | Calls the ordering group. |
//! | [`context`] | The resources that these tasks share. |
//! | [`disk`] | Estimates when the disk is full. |
//! | [`status`], [`metrics`] | Report the backlog and the errors. |

mod context;
mod disk;
mod error;
mod group;
mod metrics;
mod policy;
pub(crate) mod scan;
mod source;
pub(crate) mod status;
mod sweep;
mod turns;
mod upload;
mod uploader;

use std::sync::Arc;

use prometheus_client::registry::Registry;

use self::context::ArchiveContext;
pub(crate) use self::context::UploadLimits;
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
    uploader::start(context.clone());
    sweep::start(context.clone());
    context.status.clone()
}
