//! Keeps exactly the committed objects in this datacenter's location, and erases trimmed messages from all locations.
//!
//! A *pass* lists each bucket's folder. It deletes the objects that no reader will ever need, copies the missing ones from other
//! locations, and verifies a sample of blocks. A store saves nothing about its passes, so it begins one at each start.
//!
//! **Invariant** (I10): an object is deleted only if a store in this datacenter, and one in every other that is not lost, has the
//! committed events on disk that [prove](verdict) it to be garbage. A recovery (ADR 60) keeps those events, whichever datacenter
//! survives and whichever location it then reads.
//!
//! | module | responsibility |
//! |---|---|
//! | [`verdict`] | Decides whether an object is garbage. |
//! | [`view`] | Reads the worker's state of the partitions. |
//! | [`peers`] | Asks other stores for their judgment, and answers them. |
//! | [`listing`] | Compares one bucket's folder with the rows, and deletes the garbage. |
//! | [`repair`] | Copies and samples objects, and restores the marker. |
//! | [`abandoned`] | Decides when to use up the serial of an upload that was never committed. |
//! | [`schedule`] | Decides when each bucket is swept. |
//! | [`sweeper`] | Runs the passes. |
//! | [`erasure`] | Rewrites the objects that are partly trimmed. |

mod abandoned;
mod erasure;
mod error;
mod listing;
mod metrics;
pub(crate) mod peers;
mod repair;
mod schedule;
mod sweeper;
mod verdict;
pub(crate) mod view;

use std::sync::Arc;

use prometheus_client::registry::Registry;

use self::metrics::SweepMetrics;
use self::sweeper::Sweeper;
use crate::archive::context::ArchiveContext;

/// Starts the tasks of one worker. They wait while the cluster map has no locations.
pub(super) fn start(context: Arc<ArchiveContext>, registry: &mut Registry) {
    let (process, metrics) = (context.rpc.ctx.process.clone(), SweepMetrics::register(registry));
    process.spawn("store-archive-erase", erasure::run(context.clone(), metrics.clone()));
    process.spawn("store-archive-sweep", Sweeper::new(context, metrics).run());
}
