//! The roles that may call and serve each method of the internal listeners. Any other method is denied.
//!
//! A listener checks the caller's certificate with [`may_call`]. The caller checks the listener's certificate with
//! [`server_check`], so that a node cannot obtain data, vote or spread a forged map by taking another node's address.

use trunkline_tls::NodeRole;
use trunkline_types::Role;
use trunkline_wire::internal::{
    broker_service as broker, map_service as map, membership_service as membership,
    metadata_service as metadata, node_service as node, offset_service as offset, order_service as order,
    pop_peer_service as pop_peer, position_service as position, raft_service as raft,
    recovery_service as recovery, replication_service as replication, store_change_service as store_change,
    store_service as store, transaction_coordinator_service as transaction,
};

const PUSH: NodeRole = NodeRole::Service(Role::Push);
const POP: NodeRole = NodeRole::Service(Role::Pop);
const ID: NodeRole = NodeRole::Service(Role::MessageId);
const POSITION: NodeRole = NodeRole::Service(Role::SubscriptionPosition);
const STORE: NodeRole = NodeRole::Service(Role::MessageStore);
const PROBE: NodeRole = NodeRole::Service(Role::Probe);
const OPERATOR: NodeRole = NodeRole::Operator;

const NODES: &[NodeRole] = &[PUSH, POP, ID, POSITION, STORE, PROBE];
const ANY: &[NodeRole] = &[PUSH, POP, ID, POSITION, STORE, PROBE, OPERATOR];
const VOTERS: &[NodeRole] = &[ID, POSITION];

const RAFT_SERVICE: &str = "/trunkline.internal.v1.RaftService/";

/// A method, the roles that may call it, and the roles that may serve it.
type Rule = (&'static str, &'static [NodeRole], &'static [NodeRole]);

/// The admin listener calls with the certificate of its process. The methods behind its commands that change the cluster
/// are therefore limited to the message-id role, which holds the cluster map anyway.
const RULES: &[Rule] = &[
    (store::APPEND.path(), &[PUSH, POP], &[STORE]),
    (store::RESOLVE.path(), &[PUSH], &[STORE]),
    (store::READS.path(), &[POP], &[STORE]),
    // A push node receives only the range of IDs, because the store removes the records.
    (store::READ.path(), &[PUSH, POP], &[STORE]),
    (store::FIND_TOPIC.path(), &[PUSH, POP], &[STORE]),
    (store::FIND_KEY.path(), &[PUSH, POP, STORE], &[STORE]),
    (store::FIND_TIME.path(), &[POP], &[STORE]),
    (store::FIND_TIMESTAMP.path(), &[POP], &[STORE]),
    (store::DESCRIBE_TOPICS.path(), &[PUSH, POP, ID], &[STORE]),
    (store::MEASURE_STORAGE.path(), &[PUSH, POP, ID], &[STORE]),
    (store::UPLOAD.path(), &[PUSH, POP], &[STORE]),
    (store::START_SCRUB.path(), &[ID], &[STORE]),
    (store::READ_PAYLOAD.path(), &[POP, STORE], &[STORE]),
    (replication::REPLICATE.path(), &[STORE], &[STORE]),
    (replication::COPY_INDEX.path(), &[STORE], &[STORE]),
    (replication::COPY_LOG.path(), &[STORE], &[STORE]),
    (replication::FETCH_RECORD.path(), &[STORE], &[STORE]),
    (replication::LIST_LOG_ENDS.path(), &[STORE], &[STORE]),
    (replication::CONFIRM_SWEEP.path(), &[STORE], &[STORE]),
    (pop_peer::FORWARD_POP.path(), &[POP], &[POP]),
    (pop_peer::FORWARD_ACK.path(), &[POP], &[POP]),
    (pop_peer::DESCRIBE_DISPATCH.path(), &[POP], &[POP]),
    (pop_peer::FIND_STALLS.path(), &[POP], &[POP]),
    (pop_peer::SUBSCRIPTION_CHANGED.path(), &[POP], &[POP]),
    (pop_peer::PING.path(), &[POP], &[POP]),
    (position::CREATE_SUBSCRIPTION.path(), &[POP], &[POSITION]),
    (position::FIND_SUBSCRIPTION.path(), &[POP], &[POSITION]),
    (position::ACQUIRE.path(), &[POP], &[POSITION]),
    (position::COMMIT_ALL.path(), &[POP], &[POSITION]),
    // A revocation lists the webhooks that it stops.
    (position::LIST_SUBSCRIPTIONS.path(), &[POP, ID], &[POSITION]),
    (position::SEEK_SUBSCRIPTION.path(), &[POP], &[POSITION]),
    (position::UPDATE_SUBSCRIPTION.path(), &[POP], &[POSITION]),
    (position::DELETE_SUBSCRIPTION.path(), &[POP], &[POSITION]),
    (position::RECORD_REDRIVES.path(), &[POP], &[POSITION]),
    (position::LOWEST_POSITIONS.path(), &[ID], &[POSITION]),
    (offset::CHANGE_CONSUMER_GROUP.path(), &[POP], &[POSITION]),
    (offset::FIND_CONSUMER_GROUP.path(), &[POP], &[POSITION]),
    (offset::SCAN_CONSUMER_GROUPS.path(), &[POP], &[POSITION]),
    (transaction::CHANGE_TRANSACTION.path(), &[POP], &[POSITION]),
    (transaction::SCAN_TRANSACTIONS.path(), &[POP], &[POSITION]),
    (transaction::READ_BOUNDARY.path(), &[POP], &[POSITION]),
    (transaction::PAUSE_COMMITS.path(), &[POP], &[POSITION]),
    (transaction::ADVANCE_OFFSETS.path(), &[POSITION], &[POSITION]),
    (membership::FORWARD_MEMBER_CALL.path(), &[POP], &[POP]),
    (order::SESSION.path(), &[STORE], &[ID]),
    (order::FORWARD_REPORTS.path(), &[ID], &[ID]),
    (order::CREATE_TOPIC.path(), &[PUSH, POP], &[ID]),
    (order::UPDATE_TOPIC.path(), &[PUSH], &[ID]),
    (order::DELETE_TOPIC.path(), &[PUSH], &[ID]),
    (order::TRIM_PARTITION.path(), &[PUSH], &[ID]),
    (order::FIND_TOPIC.path(), &[PUSH, POP, POSITION, STORE], &[ID]),
    (order::LIST_TOPICS.path(), &[PUSH, POP], &[ID]),
    (order::BEGIN_RESTORE.path(), &[POP], &[ID]),
    (order::RESTORE_PRODUCERS.path(), &[POP], &[ID]),
    (order::FINISH_RESTORE.path(), &[POP], &[ID]),
    (order::LIST_PRODUCERS.path(), &[POP], &[ID]),
    (order::GET_RELEASES.path(), &[POP, STORE], &[ID]),
    (order::RELEASE.path(), &[STORE], &[ID]),
    (order::COMPACT.path(), &[STORE], &[ID]),
    (order::ARCHIVE.path(), &[STORE], &[ID]),
    (order::CANCEL_DELAYED.path(), &[POP], &[ID]),
    (order::ADVANCE_TRANSACTION.path(), &[POSITION], &[ID]),
    (order::LIST_OPEN_TRANSACTIONS.path(), &[POP], &[ID]),
    (order::CONFIRM_COMMIT_TIME.path(), &[ID], &[ID]),
    (order::DECLARE_DATACENTER.path(), &[ID], &[ID]),
    (broker::EXCHANGE_GATEWAYS.path(), &[POP], &[ID]),
    (metadata::WATCH_CHANGES.path(), &[PUSH, POP], VOTERS),
    (metadata::AWAIT_VISIBLE.path(), &[PUSH, POP], VOTERS),
    (raft::EXCHANGE.path(), VOTERS, VOTERS),
    (raft::INSTALL_SNAPSHOT.path(), VOTERS, VOTERS),
    (raft::GET_MEMBERSHIP.path(), VOTERS, VOTERS),
    (recovery::INSPECT_GROUP.path(), &[ID], VOTERS),
    (recovery::RECOVER_GROUP.path(), &[ID], VOTERS),
    (map::CHANGE_CLUSTER.path(), &[ID], &[ID]),
    (map::GET_CHANGE.path(), &[ID], &[ID]),
    (map::CANCEL_CHANGE.path(), &[ID], &[ID]),
    (map::SET_CHANGE_RATE.path(), &[ID], &[ID]),
    (map::FINALIZE_UPGRADE.path(), &[ID], &[ID]),
    (map::SET_ARCHIVE_LOCATIONS.path(), &[ID], &[ID]),
    (map::CONFIRM_MAP.path(), VOTERS, &[ID]),
    (map::GET_FENCE.path(), &[ID], &[ID]),
    (store_change::POLL_STORE.path(), &[ID], &[STORE]),
    (store_change::CHECK_LOCATION.path(), &[ID], &[STORE]),
    (map::CHANGE_POLICY.path(), &[ID], &[ID]),
    (map::GET_POLICY.path(), &[ID], &[ID]),
    (node::IDENTIFY.path(), &[ID, OPERATOR], NODES),
    // Only commands accept a map from roles other than message-id; see `server_check`.
    (node::GET_MAP.path(), ANY, &[ID, POSITION, STORE]),
    (node::AWAIT_POLICY.path(), &[ID], NODES),
    (node::BOOTSTRAP.path(), &[OPERATOR], &[ID]),
    // Every process serves `trunkline status`.
    (node::GET_STATUS.path(), ANY, NODES),
    (node::QUERY_STATELESS_NODES.path(), ANY, &[ID]),
];

fn rule(path: &str) -> Option<&'static Rule> {
    RULES.iter().find(|(method, ..)| *method == path)
}

/// Returns whether a certificate with the roles `caller` may call the method at `path` on a node of the role `server`.
pub fn may_call(path: &str, caller: &[NodeRole], server: Role) -> bool {
    let Some((_, callers, _)) = rule(path) else { return false };
    // Two roles run Raft groups, and neither is a member of the other's groups.
    let is_raft = path.starts_with(RAFT_SERVICE);
    // Message-id nodes check the voters of every group during a change of the placement.
    let is_peer =
        |role| role == NodeRole::Service(server) || (role == ID && path == raft::GET_MEMBERSHIP.path());
    caller.iter().any(|role| callers.contains(role) && (!is_raft || is_peer(*role)))
}

/// Returns whether a certificate with the roles `server` may serve the method at `path`.
pub fn may_serve(path: &str, server: &[NodeRole]) -> bool {
    rule(path).is_some_and(|(_, _, servers)| server.iter().any(|role| servers.contains(role)))
}

/// Returns the check of a server's roles for the calls of a node of the role `caller`.
///
/// It is stricter than [`may_serve`], which commands use, because a node acts on the responses. A cluster map contains
/// the grants, so it must come from a message-id node. Raft responses contain votes, so they must come from a voter of
/// the caller's own role.
pub fn server_check(caller: Role) -> fn(path: &str, server: &[NodeRole]) -> bool {
    fn check(path: &str, server: &[NodeRole], voter: NodeRole) -> bool {
        let has_votes = path.starts_with(RAFT_SERVICE) && path != raft::GET_MEMBERSHIP.path();
        may_serve(path, server)
            && (path != node::GET_MAP.path() || server.contains(&ID))
            && (!has_votes || server.contains(&voter))
    }
    match caller {
        Role::SubscriptionPosition => |path, server| check(path, server, POSITION),
        _ => |path, server| check(path, server, ID),
    }
}

#[cfg(test)]
mod tests {
    use prost_types::FileDescriptorSet;
    use trunkline_api::Message as _;
    use trunkline_wire::ALL_DESCRIPTORS;

    use super::*;

    #[test]
    fn every_internal_method_has_one_rule() {
        let mut methods = Vec::new();
        let files = FileDescriptorSet::decode(ALL_DESCRIPTORS).unwrap().file;
        for file in files.iter().filter(|file| file.package() == "trunkline.internal.v1") {
            for service in &file.service {
                let prefix = format!("/{}.{}", file.package(), service.name());
                methods.extend(service.method.iter().map(|method| format!("{prefix}/{}", method.name())));
            }
        }
        let mut listed: Vec<&str> = RULES.iter().map(|(method, ..)| *method).collect();
        methods.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, methods);
    }

    #[test]
    fn voters_join_only_the_groups_of_their_role() {
        let vote = |caller, server| may_call(raft::EXCHANGE.path(), caller, server);
        assert!(vote(&[ID], Role::MessageId) && vote(&[PUSH, POSITION], Role::SubscriptionPosition));
        assert!(!vote(&[POSITION], Role::MessageId) && !vote(&[ID], Role::SubscriptionPosition));
        assert!(!vote(&[PUSH], Role::MessageId) && !vote(&[PUSH], Role::Push));
    }

    #[test]
    fn message_id_sees_the_voters_of_position_groups() {
        assert!(may_call(raft::GET_MEMBERSHIP.path(), &[ID], Role::SubscriptionPosition));
        assert!(!may_call(raft::GET_MEMBERSHIP.path(), &[POSITION], Role::MessageId));
    }

    #[test]
    fn probe_only_observes() {
        let allowed =
            RULES.iter().map(|(path, ..)| *path).filter(|path| may_call(path, &[PROBE], Role::MessageId));
        let expected = [node::GET_MAP.path(), node::GET_STATUS.path(), node::QUERY_STATELESS_NODES.path()];
        assert_eq!(allowed.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn stateless_roles_cannot_supply_the_map() {
        assert!(!may_serve(node::GET_MAP.path(), &[PUSH, POP, PROBE, OPERATOR]));
        assert!(may_serve(node::GET_MAP.path(), &[STORE]));
    }

    #[test]
    fn nodes_accept_the_map_only_from_message_id() {
        for caller in Role::ALL {
            assert!(server_check(caller)(node::GET_MAP.path(), &[ID]));
            assert!(!server_check(caller)(node::GET_MAP.path(), &[STORE, POSITION]));
        }
    }

    #[test]
    fn voters_accept_votes_only_from_their_role() {
        let (id, position) = (server_check(Role::MessageId), server_check(Role::SubscriptionPosition));
        for path in [raft::EXCHANGE.path(), raft::INSTALL_SNAPSHOT.path()] {
            assert!(id(path, &[ID]) && position(path, &[POSITION]));
            assert!(!id(path, &[POSITION]) && !position(path, &[ID]));
        }
        assert!(id(raft::GET_MEMBERSHIP.path(), &[POSITION]));
    }
}
