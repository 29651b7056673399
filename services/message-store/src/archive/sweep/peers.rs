//! Asks other stores for their judgment before a deletion, a takeover or the restoration of a marker, and answers them.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_placement::holders_in;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_types::archive::ObjectName;
use trunkline_types::{Bucket, ClusterMap, Node};
use trunkline_wire::internal::replication_service::CONFIRM_SWEEP;
use trunkline_wire::internal::{ConfirmSweepRequest, ConfirmSweepResponse};

use super::verdict::Verdict;
use super::view::{self, Events};
use crate::error::StoreError;
use crate::objects::marker::{self, MarkerError};
use crate::rpc_context::{RpcContext, Workers};

/// The maximum number of objects in one call. It is also the limit of S3 for one request to delete.
pub(super) const OBJECTS_MAX: usize = 1_000;
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Handles a `CONFIRM_SWEEP` call.
pub(crate) async fn serve(
    workers: &Workers,
    request: ConfirmSweepRequest,
) -> Result<ConfirmSweepResponse, StoreError> {
    workers.any().ctx.check_sender(request.envelope.as_ref())?;
    if request.objects.len() > OBJECTS_MAX {
        return Err(StoreError::Invalid("objects", "must have at most 1,000 entries"));
    }
    let bucket = Bucket(u16::try_from(request.bucket).map_err(|_| StoreError::NotReplica)?);
    let names: Result<Vec<ObjectName>, _> = request.objects.iter().map(|name| name.parse()).collect();
    let names = names.map_err(|_| StoreError::Invalid("objects", "must be names of archived objects"))?;
    let (rpc, events) =
        (workers.of_bucket(bucket), if names.is_empty() { Events::Staged } else { Events::Durable });
    let verdicts = view::judge(rpc, bucket, &names, events).await?;
    // Only a location of this store's own map is ever opened.
    let locations = rpc.locations.for_writing(&rpc.ctx.map());
    let lacks_marker = match locations.iter().find(|location| location.url == request.marker_url) {
        Some(location) => marker::verify(&rpc.locations, location).await == Err(MarkerError::Missing),
        None => false,
    };
    Ok(ConfirmSweepResponse {
        node: rpc.ctx.identity.node.0,
        is_garbage: verdicts.iter().map(|verdict| *verdict == Verdict::Garbage).collect(),
        lacks_marker,
        is_location_failing: rpc.locations.own().is_none_or(|own| own.failure().is_some()),
    })
}

/// Returns those of `names` that are garbage by the durable events of this store, and by those of a store in every other datacenter
/// that is not lost.
pub(super) async fn confirm_garbage(
    rpc: &RpcContext,
    bucket: Bucket,
    names: &[ObjectName],
) -> Result<Vec<ObjectName>, StoreError> {
    let own = view::judge(rpc, bucket, names, Events::Durable).await?;
    let objects = names.iter().map(ObjectName::to_string).collect();
    let (map, request) = (rpc.ctx.map(), ConfirmSweepRequest { objects, ..request(rpc, bucket) });
    let asks =
        other_datacenters(rpc, &map, bucket).into_iter().map(|stores| garbage_at_any(rpc, stores, &request));
    let others = join_all(Vec::from_iter(asks)).await;
    let is_confirmed =
        |at: &usize| own[*at] == Verdict::Garbage && others.iter().all(|is_garbage| is_garbage[*at]);
    Ok((0..names.len()).filter(is_confirmed).map(|at| names[at]).collect())
}

/// Returns for each object of `request` whether one of `stores` finds it to be garbage.
async fn garbage_at_any(rpc: &RpcContext, stores: Vec<&Node>, request: &ConfirmSweepRequest) -> Vec<bool> {
    let mut is_garbage = vec![false; request.objects.len()];
    for store in stores {
        let response = call(rpc, store, request).await.unwrap_or_default();
        is_garbage.iter_mut().zip(response.is_garbage).for_each(|(known, found)| *known |= found);
        if !is_garbage.contains(&false) {
            break;
        }
    }
    is_garbage
}

/// Returns whether this store must sweep `bucket`, because no store before it in its datacenter can.
pub(super) async fn is_first_able(rpc: &RpcContext, bucket: Bucket) -> bool {
    let (map, me) = (rpc.ctx.map(), &rpc.ctx.identity);
    for (store, _) in holders_in(&map, bucket, &me.datacenter) {
        if store.id == me.node {
            break;
        }
        if call(rpc, store, &request(rpc, bucket)).await.is_some_and(|response| !response.is_location_failing)
        {
            return false;
        }
    }
    true
}

/// Returns whether there are other datacenters that are not lost, and a store in each of them finds no marker at `url`.
pub(super) async fn confirm_missing_marker(rpc: &RpcContext, bucket: Bucket, url: &str) -> bool {
    let (map, request) =
        (rpc.ctx.map(), ConfirmSweepRequest { marker_url: url.to_owned(), ..request(rpc, bucket) });
    let datacenters = other_datacenters(rpc, &map, bucket);
    for stores in &datacenters {
        let responses = join_all(Vec::from_iter(stores.iter().map(|store| call(rpc, store, &request)))).await;
        if !responses.into_iter().flatten().any(|response| response.lacks_marker) {
            return false;
        }
    }
    !datacenters.is_empty()
}

/// Returns the holders of `bucket` in each other datacenter that counts for durability and is not lost.
fn other_datacenters<'a>(rpc: &RpcContext, map: &'a ClusterMap, bucket: Bucket) -> Vec<Vec<&'a Node>> {
    let others =
        map.datacenters.iter().filter(|other| !other.lost && other.name != rpc.ctx.identity.datacenter);
    others
        .map(|other| holders_in(map, bucket, &other.name).into_iter().map(|(store, _)| store).collect())
        .collect()
}

fn request(rpc: &RpcContext, bucket: Bucket) -> ConfirmSweepRequest {
    ConfirmSweepRequest {
        envelope: Some(rpc.ctx.envelope()),
        bucket: bucket.0.into(),
        ..ConfirmSweepRequest::default()
    }
}

/// Returns `None` if the store is unreachable, or has no usable index.
async fn call(rpc: &RpcContext, store: &Node, request: &ConfirmSweepRequest) -> Option<ConfirmSweepResponse> {
    // Otherwise a store that is down would cost a timeout for each bucket.
    if rpc.handle.contacts.is_silent(store.id) {
        return None;
    }
    let (peer, until) = (
        Peer::new(store.address.as_str(), TrafficClass::Calls),
        CallOptions::until(Instant::now() + CALL_TIMEOUT),
    );
    let response = rpc.ctx.network.call(&peer, CONFIRM_SWEEP, request, until).await.ok()?;
    // A store with an empty disk can have taken over the address.
    (response.node == store.id.0).then_some(response)
}
