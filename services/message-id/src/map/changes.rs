//! Serves the calls that start, observe and cancel a change of the placement, or that declare a datacenter lost, so that
//! retention no longer waits for it. Any voter of group 0 can serve them.

use std::sync::Arc;

use tokio::time::Instant;
use trunkline_api::admin_v1::{
    CancelChangeResponse, ChangeClusterResponse, ChangeOutcome, ChangePlan, GetChangeResponse,
    SetChangeRateResponse, StorePlan,
};
use trunkline_placement::{Imbalance, ImbalanceCause, Warning};
use trunkline_types::{ByteSize, ChangeError, ClusterMap, Datacenter, DatacenterName, Node};
use trunkline_wire::internal::{
    MapCancelChangeRequest, MapChangeClusterRequest, MapSetChangeRateRequest, OrderDeclareDatacenterRequest,
    OrderDeclareDatacenterResponse,
};

use super::decision::{Decision, Proposal, decide};
use super::group::{CHANGE_ATTEMPTS, MapGroup, check_cluster};
use super::location_check::check_joining_stores;
use super::poll::{Poller, Responses};
use super::progress::{Participants, copied_bytes, unmet_conditions};
use super::request::Request;
use crate::error::{InvalidField, MapError};

/// Handles `ChangeCluster`.
pub(crate) async fn change(
    group: &MapGroup,
    poller: &Poller,
    MapChangeClusterRequest { cluster, request }: MapChangeClusterRequest,
    deadline: Instant,
) -> Result<ChangeClusterResponse, MapError> {
    let encoded = request.ok_or_else(|| InvalidField::new("request", "must be set"))?;
    let respond = |outcome: ChangeOutcome, map_version, change_id, plan| {
        Ok(ChangeClusterResponse { outcome: outcome.into(), map_version, change_id, plan, replacement: None })
    };
    for _ in 0..CHANGE_ATTEMPTS {
        let map = confirmed_map(group, cluster, deadline).await?;
        let request = Request::decode(&map, &encoded)?;
        let responses = poller.inventory(&map, request.nodes()).await;
        let proposal = match decide(&map, &request, &responses)? {
            Decision::Satisfied => return respond(ChangeOutcome::Satisfied, map.version, 0, None),
            Decision::InProgress(id) => return respond(ChangeOutcome::InProgress, map.version, id, None),
            Decision::Commit(proposal) => proposal,
        };
        let plan = encode_plan(&map, &proposal, &responses, request.rate_limit);
        if encoded.dry_run {
            return respond(ChangeOutcome::Planned, map.version, 0, Some(plan));
        }
        if group.commit(&proposal.next, deadline).await? {
            let (version, change) = (proposal.next.version, proposal.started_change());
            let (added, removed) = (plan.added_nodes.join(","), plan.removed_nodes.join(","));
            match change {
                Some(change) => {
                    tracing::info!(change, bytes = plan.bytes, added, removed, "started a change")
                }
                None => tracing::info!(version, added, removed, "retired nodes with an immediate edit"),
            }
            return respond(ChangeOutcome::Committed, version, change.unwrap_or(0), Some(plan));
        }
    }
    Err(MapError::Conflict)
}

/// Handles `GetChange`.
pub(crate) async fn status(
    group: &MapGroup,
    poller: &Poller,
    cluster: u64,
    deadline: Instant,
) -> Result<GetChangeResponse, MapError> {
    let map = confirmed_map(group, cluster, deadline).await?;
    let (responses, joining) = futures::join!(poller.progress(&map), check_joining_stores(poller, &map));
    let mut status = GetChangeResponse {
        map_version: map.version,
        copied_bytes: copied_bytes(&map, &responses),
        waiting_for: unmet_conditions(&map, &Participants::of(&map), &responses),
        last_cancelled_id: map.last_cancelled,
        ..GetChangeResponse::default()
    };
    status.waiting_for.extend(joining);
    if let Some(change) = &map.change {
        (status.change_id, status.phase) = (change.id, change.phase.to_string());
        (status.total_bytes, status.rate_limit) = (change.bytes, change.rate_limit);
    }
    Ok(status)
}

/// Handles `CancelChange`.
pub(crate) async fn cancel(
    group: &MapGroup,
    request: MapCancelChangeRequest,
    deadline: Instant,
) -> Result<CancelChangeResponse, MapError> {
    let next = |map: &ClusterMap| -> Result<Option<ClusterMap>, MapError> {
        check_cluster(map, request.cluster)?;
        if request.change_id != 0 && request.change_id == map.last_cancelled {
            return Ok(None);
        }
        check_is_running(map, request.change_id)?;
        Ok(map.cancel()?)
    };
    let (map, is_changed) = group.change(deadline, next).await?;
    if is_changed {
        tracing::info!(change = request.change_id, version = map.version, "cancelling the change");
    }
    Ok(CancelChangeResponse { map_version: map.version })
}

/// Handles `SetChangeRate`.
pub(crate) async fn set_rate(
    group: &MapGroup,
    request: MapSetChangeRateRequest,
    deadline: Instant,
) -> Result<SetChangeRateResponse, MapError> {
    let next = |map: &ClusterMap| -> Result<Option<ClusterMap>, MapError> {
        check_cluster(map, request.cluster)?;
        check_is_running(map, request.change_id)?;
        Ok(map.set_rate(request.rate_limit)?)
    };
    let (map, is_changed) = group.change(deadline, next).await?;
    if is_changed {
        tracing::info!(
            change = request.change_id,
            rate_limit = request.rate_limit,
            "set the change's rate limit"
        );
    }
    Ok(SetChangeRateResponse { map_version: map.version })
}

/// Returns a map that includes every change that was committed before the call.
pub(crate) async fn confirmed_map(
    group: &MapGroup,
    cluster: u64,
    deadline: Instant,
) -> Result<Arc<ClusterMap>, MapError> {
    let map = group.confirmed_map(deadline).await?;
    check_cluster(&map, cluster)?;
    Ok(map)
}

fn check_is_running(map: &ClusterMap, id: u64) -> Result<(), MapError> {
    match &map.change {
        None => Err(ChangeError::NoChange.into()),
        Some(change) if change.id == id => Ok(()),
        Some(change) => Err(MapError::NotAllowed(format!("the running change is {}, not {id}", change.id))),
    }
}

/// Returns the text of `warning`. If it is about a large bucket, the text also names that bucket's largest topic.
fn describe(warning: &Warning, responses: &Responses) -> String {
    let Warning::Imbalance(Imbalance { cause: ImbalanceCause::LargeBucket { bucket, .. }, .. }) = warning
    else {
        return warning.to_string();
    };
    let mut sizes = responses.stores.values().flat_map(|store| &store.buckets);
    match sizes.find(|size| size.bucket == u32::from(bucket.0) && !size.largest_topic.is_empty()) {
        Some(size) => format!(
            "{warning}; its largest topic is {} with {}",
            size.largest_topic,
            ByteSize(size.largest_topic_bytes)
        ),
        None => warning.to_string(),
    }
}

/// Returns the URLs of the archive locations that the cluster no longer uses once it has carried out `proposal`.
fn dropped_locations<'a>(map: &'a ClusterMap, proposal: &Proposal) -> Vec<&'a str> {
    let next = &proposal.next;
    if proposal.started_change().is_none() {
        return map.dropped_locations(next);
    }
    let filled = next.finish_filling(&Vec::from_iter(next.locations_delaying_change()));
    let last = std::iter::successors(Some(filled), ClusterMap::advance).last();
    last.map_or_else(Vec::new, |last| map.dropped_locations(&last))
}

fn encode_plan(map: &ClusterMap, proposal: &Proposal, responses: &Responses, rate_limit: u64) -> ChangePlan {
    let (Proposal { next, plan }, immediate) = (proposal, proposal.started_change().is_none());
    let remains = |node: &Node| {
        if immediate { next.member(node.id).is_some() } else { next.target().node(node.id).is_some() }
    };
    let stores = plan.stores.iter().map(|store| StorePlan {
        name: store.name.clone(),
        datacenter: store.datacenter.to_string(),
        capacity_bytes: store.capacity_bytes,
        bytes_before: store.bytes_before,
        bytes_gained: store.bytes_gained,
        bytes_lost: store.bytes_lost,
    });
    let mut warnings: Vec<String> =
        plan.warnings.iter().map(|warning| describe(warning, responses)).collect();
    warnings.extend(dropped_locations(map, proposal).into_iter().map(|url| {
        format!("the archive location {url} is no longer used afterwards; then delete its objects yourself")
    }));
    ChangePlan {
        immediate,
        bytes: plan.bytes,
        minimum_bytes: plan.minimum_bytes,
        // The rate limit does not apply to the copy that follows an immediate edit.
        rate_limit: if immediate { 0 } else { rate_limit },
        duration_seconds: if immediate { 0 } else { plan.duration(rate_limit).as_secs() },
        stores: stores.collect(),
        added_nodes: next
            .members()
            .filter(|node| map.member(node.id).is_none())
            .map(|node| node.name.clone())
            .collect(),
        removed_nodes: map.members().filter(|node| !remains(node)).map(|node| node.name.clone()).collect(),
        warnings,
        lowers_redundancy: plan.lowers_redundancy,
    }
}

/// Marks a datacenter in the cluster map as lost, or as no longer lost.
pub(crate) async fn declare_lost(
    group: &MapGroup,
    deadline: Instant,
    request: OrderDeclareDatacenterRequest,
) -> Result<OrderDeclareDatacenterResponse, MapError> {
    let name = DatacenterName(request.datacenter);
    let (map, changed) = group.change(deadline, |map| with_lost_flag(map, &name, request.lost)).await?;
    if changed {
        tracing::info!(datacenter = %name, lost = request.lost, "changed whether a datacenter is declared lost");
    }
    Ok(OrderDeclareDatacenterResponse { map_version: map.version })
}

/// Returns the map with the datacenter's `lost` flag changed, or `None` if it already has that value.
fn with_lost_flag(
    map: &ClusterMap,
    name: &DatacenterName,
    lost: bool,
) -> Result<Option<ClusterMap>, MapError> {
    let unknown = |_| InvalidField::new("datacenter", format!("is {:?}, which is not in the map", name.0));
    let Some(newer) = map.set_lost(name, lost).map_err(unknown)? else { return Ok(None) };
    let are_all_lost = |datacenters: &[Datacenter]| datacenters.iter().all(|datacenter| datacenter.lost);
    if are_all_lost(&newer.datacenters) || are_all_lost(newer.target().datacenters) {
        return Err(InvalidField::new("datacenter", "is the last one that is not lost").into());
    }
    Ok(Some(newer))
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;

    use super::*;

    #[test]
    fn last_datacenter_cannot_be_lost() {
        let before = ClusterMap { version: 1, ..MapBuilder::three_datacenters().build() };
        let name = |name: &str| DatacenterName(name.to_owned());
        let lost = with_lost_flag(&before, &name("sea"), true).unwrap().unwrap();
        assert_eq!((lost.version, lost.datacenters[2].lost), (2, true));
        assert_eq!(with_lost_flag(&lost, &name("sea"), true).unwrap(), None, "already declared lost");
        let found = with_lost_flag(&lost, &name("sea"), false).unwrap().unwrap();
        assert_eq!(found, ClusterMap { version: 3, ..before });
        let two = with_lost_flag(&lost, &name("nyc"), true).unwrap().unwrap();
        for (name, problem) in [("mci", "the last one"), ("lax", "not in the map")] {
            let error = with_lost_flag(&two, &DatacenterName(name.to_owned()), true).unwrap_err();
            assert!(error.to_string().contains(problem), "{error}");
        }
    }
}
