//! Implements `AdminService.RecoverCluster` (ADR 60).
//!
//! 1. Check that every store and voter of the survivors responds, that no other does, and that each Raft group has a voter whose
//!    log has every entry that a survivor has applied.
//! 2. Restart group 0 with the map that retires the lost nodes, and wait until the survivors have that map.
//! 3. Restart the other groups. The logs are read again first, because only now can they no longer change.
//!
//! A step that has been done is recognized by the group's Raft term, so a repeated call resumes.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use trunkline_api::admin_v1::{LocationSummary, RecoverClusterRequest, RecoverClusterResponse};
use trunkline_api::method::Unary;
use trunkline_api::status::{self, reason};
use trunkline_api::{Code, Message, Status};
use trunkline_cluster::map_sync;
use trunkline_placement::all_voters;
use trunkline_rpc::{CallOptions, Peer, TrafficClass};
use trunkline_transport::{is_starting, is_tls_failure};
use trunkline_types::recovery::{RecoveryNumber, SKIPPED_IDS};
use trunkline_types::{ClusterMap, DatacenterName, GroupId, GroupKind, Node, Role};
use trunkline_wire::internal::recovery_service::{INSPECT_GROUP, RECOVER_GROUP};
use trunkline_wire::internal::store_change_service::POLL_STORE;
use trunkline_wire::internal::{
    GetMapRequest, GetStatusRequest, InspectGroupRequest, InspectGroupResponse, PollStoreRequest,
    PollStoreResponse, RecoverGroupRequest, node_service,
};

use crate::change::cluster_id;
use crate::fan_out::query_nodes;
use crate::state::{AdminState, rejected};

/// Timeout of a request to a surviving node.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that has not responded after this time counts as lost.
const LOST_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks the recovery, and unless the request is a dry run carries it out. Returns when every group has a leader.
pub(crate) async fn recover(
    state: &AdminState,
    request: RecoverClusterRequest,
    deadline: Instant,
) -> Result<RecoverClusterResponse, Status> {
    cluster_id(state)?;
    let survivors = Vec::from_iter(request.datacenters.into_iter().map(DatacenterName));
    if survivors.is_empty() {
        return Err(status::invalid("datacenters", "must name the surviving datacenters"));
    }
    let current = newest_map(state, &survivors).await;
    let resumed = current.all_datacenters().all(|datacenter| survivors.contains(&datacenter.name));
    let next = current.recover(&survivors).map_err(rejected)?;
    if resumed && current.recovery() == RecoveryNumber::NONE {
        return Err(rejected("no datacenter would be removed; name only those that have survived"));
    }
    let map = if resumed { current.clone() } else { next };
    let recovery = Recovery { state, map: &map, deadline };
    recovery.check_lost_nodes(&current).await?;
    let survey = recovery.survey().await?;
    try_join_all(survey.groups.iter().map(|group| recovery.choose_voter(group, &survey.stores))).await?;
    let retired = map.replaced.iter().filter(|retired| retired.recovery() == Some(map.recovery()));
    let lost: BTreeSet<String> = retired.map(|retired| retired.datacenter.0.clone()).collect();
    let response = RecoverClusterResponse {
        lost_datacenters: lost.into_iter().collect(),
        messages_missing: survey.stores.iter().map(|store| store.records_missing).sum(),
        skipped_ids: SKIPPED_IDS,
        resumed,
        archive_locations: LocationSummary::all_of(&map),
        dropped_archive_urls: current.dropped_locations(&map).into_iter().map(str::to_owned).collect(),
    };
    if request.dry_run {
        return Ok(response);
    }
    recovery.restart(&survey, |group| group == GroupId::MAP).await?;
    recovery.wait_for_map().await?;
    recovery.restart(&recovery.survey().await?, |group| group != GroupId::MAP).await?;
    recovery.wait_for_leaders().await?;
    Ok(response)
}

/// Returns the newest map that this process or a message-id node of the `survivors` has.
async fn newest_map(state: &AdminState, survivors: &[DatacenterName]) -> ClusterMap {
    let own = ClusterMap::clone(&state.map.borrow());
    let voters = own.members_of(Role::MessageId).filter(|node| survivors.contains(&node.datacenter));
    let request = GetMapRequest::default();
    let responses = join_all(voters.map(|node| call(state, node, node_service::GET_MAP, &request))).await;
    let maps = responses.into_iter().flatten().filter_map(|response| map_sync::decode(&response.map).ok()?);
    let cluster = own.cluster;
    let maps = maps.filter(|map| map.cluster == cluster);
    maps.fold(own, |newest, map| if map.is_newer_than(newest.versions()) { map } else { newest })
}

/// One voter's log of a group.
struct VoterLog<'a> {
    node: &'a Node,
    log: InspectGroupResponse,
}

impl VoterLog<'_> {
    /// Returns the term and the index of the last entry.
    fn last(&self) -> (u64, u64) {
        self.log.last.map_or((0, 0), |last| (last.leader.unwrap_or_default().term, last.index))
    }
}

/// The surviving logs of one Raft group, the most recent first.
struct GroupLogs<'a> {
    id: GroupId,
    voters: Vec<VoterLog<'a>>,
}

impl GroupLogs<'_> {
    fn is_restarted(&self, number: RecoveryNumber) -> bool {
        self.voters.iter().any(|voter| RecoveryNumber::of(voter.last().0) >= number)
    }

    /// Returns whether the survivors can elect a leader without a recovery.
    fn has_quorum(&self) -> bool {
        let survives = |id: &&u64| self.voters.iter().any(|voter| voter.log.node == **id);
        self.voters.first().is_some_and(|latest| {
            let sets = &latest.log.voters;
            !sets.is_empty()
                && sets.iter().all(|set| 2 * set.nodes.iter().filter(survives).count() > set.nodes.len())
        })
    }
}

/// The state of the surviving voters and stores.
struct Survey<'a> {
    groups: Vec<GroupLogs<'a>>,
    stores: Vec<PollStoreResponse>,
}

/// One attempt at a recovery.
struct Recovery<'a> {
    state: &'a AdminState,
    /// The map of the recovery, or a later one. It lists only the survivors.
    map: &'a ClusterMap,
    deadline: Instant,
}

impl<'a> Recovery<'a> {
    /// Fails if a node responds that is a member of `current`, and that the recovery would retire.
    async fn check_lost_nodes(&self, current: &ClusterMap) -> Result<(), Status> {
        let lost = current.members().filter(|node| self.map.member(node.id).is_none());
        let queries = lost.map(|node| async move { Some((node, sign_of_life(self.state, node).await?)) });
        match join_all(queries).await.into_iter().flatten().next() {
            Some((node, sign)) => Err(rejected(format!(
                "{} {sign}, so its datacenter is not lost. A recovery is only for a cluster that cannot regain its quorum; \
                 see `trunkline status`. To give up that datacenter, stop all its nodes first",
                node.name
            ))),
            None => Ok(()),
        }
    }

    async fn survey(&self) -> Result<Survey<'a>, Status> {
        let request = PollStoreRequest { cluster: self.map.cluster.0, with_buckets: true };
        let stores = self.map.members_of(Role::MessageStore).map(|store| self.poll(store, &request));
        let groups = self.map.groups().map(|group| self.inspect(group));
        let (groups, stores) = tokio::try_join!(try_join_all(groups), try_join_all(stores))?;
        Ok(Survey { groups, stores })
    }

    async fn poll(&self, store: &Node, request: &PollStoreRequest) -> Result<PollStoreResponse, Status> {
        let response = call(self.state, store, POLL_STORE, request).await;
        let response = response.map_err(|error| missing(store, error.message()))?;
        if response.node != store.id.0 {
            return Err(missing(store, "its data directory is new"));
        }
        if response.applied.is_empty() && !response.buckets.is_empty() {
            return Err(missing(store, "its binary is too old"));
        }
        Ok(response)
    }

    async fn inspect(&self, id: GroupId) -> Result<GroupLogs<'a>, Status> {
        let request = InspectGroupRequest { envelope: Some(self.state.envelope()), group: id.to_u32() };
        let mut voters = Vec::new();
        for node in all_voters(self.map, id) {
            match call(self.state, node, INSPECT_GROUP, &request).await {
                Ok(log) if log.node == node.id.0 => voters.push(VoterLog { node, log }),
                Ok(_) => return Err(missing(node, "its data directory is new")),
                Err(error) => return Err(missing(node, error.message())),
            }
        }
        // Concurrent and repeated calls must choose the same voter.
        voters.sort_by_key(|voter| (Reverse(voter.last()), voter.node.id));
        Ok(GroupLogs { id, voters })
    }

    /// Returns the voter with which `group` can restart, and the request for it. Returns `None` if it has restarted.
    async fn choose_voter(
        &self,
        group: &GroupLogs<'a>,
        stores: &[PollStoreResponse],
    ) -> Result<Option<(&'a Node, RecoverGroupRequest)>, Status> {
        let id = group.id;
        if group.is_restarted(self.map.recovery()) {
            return Ok(None);
        }
        if group.has_quorum() {
            return Err(rejected(format!(
                "the surviving datacenters have a quorum of {id}, so they need no recovery. Remove a lost datacenter with \
                 `trunkline datacenters declare-lost NAME` and `trunkline cluster remove NAME --accept-data-loss`"
            )));
        }
        let by_voters = group.voters.iter().filter_map(|voter| voter.log.applied);
        let by_stores = stores.iter().filter_map(|store| store.applied.get(&id.to_u32()).copied());
        let mut request = RecoverGroupRequest {
            envelope: Some(self.state.envelope()),
            group: id.to_u32(),
            node: 0,
            recovery: self.map.recovery().0,
            applied: by_voters.chain(by_stores).collect(),
            entry: self.entry(id).into(),
            dry_run: true,
        };
        let mut reasons = Vec::new();
        for voter in &group.voters {
            request.node = voter.node.id.0;
            match call(self.state, voter.node, RECOVER_GROUP, &request).await {
                Ok(_) => return Ok(Some((voter.node, RecoverGroupRequest { dry_run: false, ..request }))),
                Err(error) if error.code() == Code::FailedPrecondition => {
                    reasons.push(format!("{}: {}", voter.node.name, error.message()));
                }
                Err(error) => return Err(unfinished(&format!("{}: {}", voter.node.name, error.message()))),
            }
        }
        Err(rejected(format!(
            "no surviving voter can restart {id} ({}). Save each topic with `trunkline export TOPIC --dc NAME`, and import it \
             into a new cluster",
            reasons.join("; ")
        )))
    }

    /// Returns the first entry of a restarted group.
    fn entry(&self, group: GroupId) -> Vec<u8> {
        let number = self.map.recovery();
        match group.kind {
            GroupKind::Map => map_sync::encode(self.map),
            GroupKind::Ordering => {
                let lost = self.map.replaced.iter().filter(|retired| retired.recovery().is_some());
                let stores = lost.filter(|retired| retired.role == Role::MessageStore);
                let lost_stores = stores.map(|retired| retired.node).collect();
                let has_archive = !self.map.archive.is_empty();
                trunkline_ordering::group::Entry::Recover { number, lost_stores, has_archive }.encode()
            }
            GroupKind::Position => trunkline_position::Entry::Recover(number).encode(),
        }
    }

    async fn restart(&self, survey: &Survey<'a>, is_selected: fn(GroupId) -> bool) -> Result<(), Status> {
        // The transaction coordinators come first, because an ordering group waits for them only for a limited time.
        for group in survey.groups.iter().rev() {
            if is_selected(group.id)
                && let Some((voter, request)) = self.choose_voter(group, &survey.stores).await?
                && let Err(error) = call(self.state, voter, RECOVER_GROUP, &request).await
            {
                return Err(unfinished(&format!(
                    "{} has not restarted {}: {}",
                    voter.name,
                    group.id,
                    error.message()
                )));
            }
        }
        Ok(())
    }

    /// Waits until every store and voter has the map, and every push and pop server that responds.
    async fn wait_for_map(&self) -> Result<(), Status> {
        loop {
            let (nodes, _) = query_nodes(self.state, self.map, |_| true, self.deadline).await;
            let late = nodes.iter().find(|node| {
                let Some(status) = &node.status else { return false };
                let is_awaited =
                    node.error.is_empty() || self.map.members().any(|member| member.id.0 == status.node);
                is_awaited
                    && self.map.any_datacenter(&status.datacenter.as_str().into()).is_some()
                    && status.map_version < self.map.recovery().first_version()
            });
            let Some(late) = late else { return Ok(()) };
            self.pause(&format!("{} has not received the cluster map", late.name)).await?;
        }
    }

    async fn wait_for_leaders(&self) -> Result<(), Status> {
        for id in self.map.groups() {
            while !self.inspect(id).await?.voters.iter().any(|voter| voter.log.is_leader) {
                self.pause(&format!("{id} has no leader")).await?;
            }
        }
        Ok(())
    }

    /// Waits before the next poll. At the deadline, fails with this `obstacle`.
    async fn pause(&self, obstacle: &str) -> Result<(), Status> {
        if Instant::now() + POLL_INTERVAL >= self.deadline {
            return Err(unfinished(obstacle));
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Describes the response that shows that `node` may run. Returns `None` if nothing responds, or another node does.
async fn sign_of_life(state: &AdminState, node: &Node) -> Option<String> {
    let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
    let options = CallOptions::until(Instant::now() + LOST_TIMEOUT);
    match state.network.call(&peer, node_service::GET_STATUS, &GetStatusRequest::default(), options).await {
        Ok(status) => (status.node == node.id.0).then(|| "responds".to_owned()),
        Err(error) => {
            let is_denied = matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied);
            (is_denied || is_tls_failure(&error) || is_starting(&error))
                .then(|| format!("responds with an error ({})", error.message()))
        }
    }
}

async fn call<Q: Message, A: Message + Default>(
    state: &AdminState,
    node: &Node,
    method: Unary<Q, A>,
    request: &Q,
) -> Result<A, Status> {
    let peer = Peer::new(node.address.as_str(), TrafficClass::Calls);
    state.network.call(&peer, method, request, CallOptions::until(Instant::now() + NODE_TIMEOUT)).await
}

fn missing(node: &Node, why: &str) -> Status {
    rejected(format!(
        "a recovery needs every store and voter of the surviving datacenters, and cannot use {} ({why}). Start it with its \
         data directory and this release, and repeat the command. If its data is lost, save each topic with \
         `trunkline export TOPIC --dc {}`, and import it into a new cluster",
        node.name, node.datacenter
    ))
}

fn unfinished(obstacle: &str) -> Status {
    status::unavailable(
        reason::NO_QUORUM,
        format!("the recovery is not finished: {obstacle}. Repeat the command"),
    )
}
