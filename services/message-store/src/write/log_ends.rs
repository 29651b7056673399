//! Asks other stores how far they have the logs with unordered records, and answers that question.

use std::sync::Arc;

use futures::Stream;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use trunkline_ports::NodeContext;
use trunkline_replication::PeerStore;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::limits::SUSPECT_AFTER;
use trunkline_types::{Bucket, Incarnation, LogPrefix, NodeId};
use trunkline_wire::internal::replication_service::LIST_LOG_ENDS;
use trunkline_wire::internal::{ListLogEndsRequest, ListLogEndsResponse};

use crate::state::StoreState;

/// A store, and its unordered records. They are `None` if it has not responded.
pub(crate) type LogEnds = (NodeId, Option<Vec<LogPrefix>>);

/// Asks `worker` of all `peers` at once for their records of `buckets`, or of all buckets if that is empty. Yields one item per peer.
pub(crate) fn ask<'a>(
    ctx: &'a NodeContext,
    peers: &'a [PeerStore],
    worker: u8,
    buckets: &[Bucket],
) -> impl Stream<Item = LogEnds> + Unpin + use<'a> {
    let buckets = buckets.iter().map(|bucket| bucket.0.into()).collect();
    let request =
        Arc::new(ListLogEndsRequest { envelope: Some(ctx.envelope().for_store_worker(worker)), buckets });
    let ask_one = |store: &'a PeerStore| {
        let request = request.clone();
        async move {
            let peer = Peer::new(store.address.clone(), TrafficClass::Calls);
            // A local store counts as unreachable only after the failure timeout. A cut must not delay local pushes for as long.
            let timeout =
                if store.is_local { ctx.process.failure_timeout() } else { SUSPECT_AFTER + store.round_trip };
            let until = CallOptions::until(Instant::now() + timeout);
            let response = ctx.network.call(&peer, LIST_LOG_ENDS, &*request, until).await.ok();
            // A store with an empty disk can have taken over the address.
            let response = response.filter(|response| response.node == store.node.0);
            let parse = |response: ListLogEndsResponse| {
                response.logs.into_iter().map(|prefix| LogPrefix::try_from(prefix).ok()).collect()
            };
            (store.node, response.and_then(parse))
        }
    };
    peers.iter().map(ask_one).collect::<FuturesUnordered<_>>()
}

/// Returns the response to `request`. `incarnation` is this store's current one.
pub(crate) fn list(
    store: &StoreState,
    incarnation: Incarnation,
    request: &ListLogEndsRequest,
) -> ListLogEndsResponse {
    let is_requested =
        |bucket: &Bucket| request.buckets.is_empty() || request.buckets.contains(&bucket.0.into());
    let logs = store.as_writer(incarnation, |writer| {
        let buckets = store.topology().buckets().filter(is_requested);
        buckets.flat_map(|bucket| writer.held_records(store.catalog.logs(), bucket)).map(Into::into).collect()
    });
    ListLogEndsResponse { node: store.me().0, logs }
}
