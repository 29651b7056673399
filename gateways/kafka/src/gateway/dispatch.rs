//! Passes each request to the handler of its API.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::Notify;
use trunkline_api::Status;
use trunkline_api::v1::GroupType;
use trunkline_kafka_wire::messages::{EndTxnResponse, MetadataRequest, ProduceRequest};
use trunkline_kafka_wire::{AnyRequest as Q, AnyResponse as A, ErrorCode};

use crate::admin::{self, acls, configs, reassignments};
use crate::call::Call;
use crate::connection::Handlers;
use crate::fetch::offsets;
use crate::fetch::sessions::FetchSessions;
use crate::gateway::locator::{Fallback, StrayRequests};
use crate::groups::share::{self, ShareSession};
use crate::groups::{self, CommitQueue};
use crate::produce::{Producer, SlowProducers};
use crate::topics::Topics;
use crate::topics::ids::{IdResolver, add_rejected};
use crate::{metadata, transactions};

/// The handlers, with the state that they keep for one connection.
pub(crate) struct ConnectionHandlers {
    topics: Arc<Topics>,
    ids: IdResolver,
    producer: Producer,
    fetches: FetchSessions,
    commits: CommitQueue,
    share: ShareSession,
    /// Ends the wait of the fetches that a FindCoordinator is queued behind. If a lookup takes over 100 ms, a repeated commit
    /// makes librdkafka drop the new coordinator again, until its member expires (confluentinc/librdkafka#3645).
    coordinator_lookups: Notify,
    /// Has a further reference for each write of a transaction that is in flight.
    writes: Arc<()>,
    fallback: Fallback,
    stray: StrayRequests,
}

impl ConnectionHandlers {
    pub(crate) fn new(topics: Arc<Topics>, slow_producers: Arc<SlowProducers>) -> Self {
        Self {
            topics,
            ids: IdResolver::default(),
            producer: Producer::new(slow_producers),
            fetches: FetchSessions::default(),
            commits: CommitQueue::default(),
            share: ShareSession::default(),
            coordinator_lookups: Notify::new(),
            writes: Arc::default(),
            fallback: Fallback::default(),
            stray: StrayRequests::default(),
        }
    }

    async fn metadata(&self, call: &Call, request: MetadataRequest) -> Result<A, Status> {
        let fallback_id = self.fallback.offer(call.view.fallback_id);
        // A client that cannot reach the leader gets a response of its own.
        if metadata::is_listing(call, &request) && fallback_id.is_none() && !self.stray.is_stuck() {
            let list = |request| async move {
                metadata::metadata(call, &self.topics, None, request).await.map(A::Metadata)
            };
            return call.backend.listings.share(call, request, list).await;
        }
        let response = metadata::metadata(call, &self.topics, fallback_id, request).await?;
        Ok(A::Metadata(self.stray.apply(&call.view, response)))
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each API")]
    async fn dispatch(&self, call: &Call, request: Q) -> Result<A, Status> {
        let (topics, listings) = (&*self.topics, &call.backend.listings);
        let _write = is_transactional_write(&request).then(|| self.writes.clone());
        if follows_commits(&request) {
            self.commits.wait_for_earlier().await;
        }
        if matches!(request, Q::Produce(_) | Q::Fetch(_) | Q::ShareFetch(_) | Q::ListOffsets(_)) {
            self.stray.record(&call.view);
        }
        Ok(match request {
            Q::Produce(request) => A::Produce(self.producer.produce(call, topics, request).await),
            Q::Fetch(request) => {
                A::Fetch(self.fetches.fetch(call, request, self.coordinator_lookups.notified()).await)
            }
            Q::ListOffsets(request) => A::ListOffsets(offsets::list_offsets(call, request).await),
            Q::Metadata(request) => self.metadata(call, request).await?,
            Q::CreateTopics(request) => A::CreateTopics(admin::create_topics(call, topics, request).await),
            Q::DeleteTopics(request) => A::DeleteTopics(admin::delete_topics(call, topics, request).await),
            Q::CreatePartitions(request) => {
                A::CreatePartitions(admin::create_partitions(call, topics, request).await)
            }
            Q::DeleteRecords(request) => A::DeleteRecords(admin::delete_records(call, topics, request).await),
            Q::DescribeLogDirs(request) => {
                let list = |request| async move {
                    Ok(A::DescribeLogDirs(admin::describe_log_dirs(call, topics, request).await))
                };
                listings.share(call, request, list).await?
            }
            Q::DescribeConfigs(request) => {
                A::DescribeConfigs(configs::describe_configs(call, topics, request).await)
            }
            Q::AlterConfigs(request) => A::AlterConfigs(configs::alter_configs(call, topics, request).await),
            Q::IncrementalAlterConfigs(request) => {
                A::IncrementalAlterConfigs(configs::incremental_alter_configs(call, topics, request).await)
            }
            Q::DescribeAcls(filter) => A::DescribeAcls(acls::describe_acls(call, filter).await),
            Q::CreateAcls(request) => A::CreateAcls(acls::create_acls(call, request).await),
            Q::DeleteAcls(request) => A::DeleteAcls(acls::delete_acls(call, request).await),
            Q::ElectLeaders(request) if request.topics.is_none() => {
                let list = |request| async move {
                    Ok(A::ElectLeaders(reassignments::elect_leaders(call, topics, request).await))
                };
                listings.share(call, request, list).await?
            }
            Q::ElectLeaders(request) => {
                A::ElectLeaders(reassignments::elect_leaders(call, topics, request).await)
            }
            Q::AlterPartitionReassignments(request) => A::AlterPartitionReassignments(
                reassignments::alter_reassignments(call, topics, request).await,
            ),
            Q::ListPartitionReassignments(_) => A::ListPartitionReassignments(Default::default()),
            Q::FindCoordinator(request) => {
                self.coordinator_lookups.notify_waiters();
                A::FindCoordinator(groups::find_coordinator(call, &request))
            }
            Q::JoinGroup(request) => A::JoinGroup(groups::join_group(call, request).await),
            Q::SyncGroup(request) => A::SyncGroup(groups::sync_group(call, request).await),
            Q::Heartbeat(request) => A::Heartbeat(groups::heartbeat(call, request).await),
            Q::LeaveGroup(request) => A::LeaveGroup(groups::leave_group(call, request).await),
            Q::OffsetCommit(request) => A::OffsetCommit(self.commits.offset_commit(call, request).await),
            Q::OffsetFetch(request) => A::OffsetFetch(groups::offset_fetch(call, topics, request).await),
            Q::OffsetDelete(request) => A::OffsetDelete(groups::offset_delete(call, request).await),
            Q::ListGroups(request) => {
                let list =
                    |request| async move { Ok(A::ListGroups(groups::list_groups(call, request).await)) };
                listings.share(call, request, list).await?
            }
            Q::DescribeGroups(request) => A::DescribeGroups(groups::describe_groups(call, request).await),
            Q::DeleteGroups(request) => A::DeleteGroups(groups::delete_groups(call, request).await),
            Q::ConsumerGroupHeartbeat(request) => {
                A::ConsumerGroupHeartbeat(groups::reconcile(call, GroupType::Consumer, request).await)
            }
            Q::ConsumerGroupDescribe(request) => {
                A::ConsumerGroupDescribe(groups::describe_consumer_groups(call, request).await)
            }
            Q::ShareGroupHeartbeat(request) => {
                A::ShareGroupHeartbeat(groups::share_heartbeat(call, request).await)
            }
            Q::ShareGroupDescribe(request) => {
                A::ShareGroupDescribe(groups::describe_share_groups(call, request).await)
            }
            Q::ShareFetch(request) => A::ShareFetch(self.share.fetch(call, request).await),
            Q::ShareAcknowledge(request) => A::ShareAcknowledge(self.share.acknowledge(call, request).await),
            Q::DescribeShareGroupOffsets(request) => {
                A::DescribeShareGroupOffsets(share::describe_offsets(call, topics, request).await)
            }
            Q::AlterShareGroupOffsets(request) => {
                A::AlterShareGroupOffsets(share::alter_offsets(call, topics, request).await)
            }
            Q::DeleteShareGroupOffsets(request) => {
                A::DeleteShareGroupOffsets(share::delete_offsets(call, topics, request).await)
            }
            Q::InitProducerId(request) => {
                A::InitProducerId(transactions::init_producer_id(call, request).await)
            }
            Q::AddPartitionsToTxn(request) => {
                A::AddPartitionsToTxn(transactions::add_partitions(call, request).await)
            }
            Q::AddOffsetsToTxn(request) => A::AddOffsetsToTxn(transactions::add_offsets(call, request).await),
            Q::TxnOffsetCommit(request) => {
                A::TxnOffsetCommit(transactions::commit_offsets(call, request).await)
            }
            // A commit must not overtake those writes. It cannot wait either, or it could end a later transaction.
            Q::EndTxn(request) if request.committed && Arc::strong_count(&self.writes) > 1 => {
                let error_code = ErrorCode::COORDINATOR_LOAD_IN_PROGRESS;
                A::EndTxn(EndTxnResponse { error_code, ..Default::default() })
            }
            Q::EndTxn(request) => A::EndTxn(transactions::end(call, request).await),
            Q::ListTransactions(request) => {
                let list = |request| async move {
                    Ok(A::ListTransactions(transactions::list_transactions(call, request).await))
                };
                listings.share(call, request, list).await?
            }
            Q::DescribeTransactions(request) => {
                A::DescribeTransactions(transactions::describe_transactions(call, request).await)
            }
            Q::DescribeProducers(request) => {
                A::DescribeProducers(transactions::describe_producers(call, topics, request).await)
            }
            Q::WriteTxnMarkers(request) => {
                A::WriteTxnMarkers(transactions::write_markers(call, topics, request).await)
            }
            Q::ApiVersions(_) | Q::SaslHandshake(_) | Q::SaslAuthenticate(_) => {
                unreachable!("the connection answers these itself")
            }
        })
    }
}

fn is_transactional_write(request: &Q) -> bool {
    matches!(request, Q::Produce(ProduceRequest { transactional_id: Some(_), .. }) | Q::TxnOffsetCommit(_))
}

/// Returns whether a request must start after the connection's earlier commits have ended. A heartbeat need not, unless
/// it can release partitions, and deletions run alone anyway.
fn follows_commits(request: &Q) -> bool {
    if let Q::ConsumerGroupHeartbeat(heartbeat) = request {
        return heartbeat.member_epoch <= 0 || heartbeat.topic_partitions.is_some();
    }
    matches!(
        request,
        Q::JoinGroup(_)
            | Q::SyncGroup(_)
            | Q::LeaveGroup(_)
            | Q::OffsetFetch(_)
            | Q::ListGroups(_)
            | Q::DescribeGroups(_)
    )
}

impl Handlers for ConnectionHandlers {
    fn handle<'a>(&'a self, call: &'a Call, mut request: Q) -> BoxFuture<'a, Result<A, Status>> {
        Box::pin(async move {
            let rejected = self.ids.resolve(call, &mut request).await;
            Ok(add_rejected(self.dispatch(call, request).await?, rejected))
        })
    }

    fn must_close(&self) -> bool {
        self.producer.must_close() || self.ids.must_close()
    }

    fn produce_ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.producer.ready())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::future::join_all;
    use trunkline_api::gateway_v1::producer_service;
    use trunkline_kafka_wire::messages::EndTxnRequest;
    use trunkline_rpc::Router;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_abort_overtakes_a_write() {
        for (committed, expected) in
            [(true, ErrorCode::COORDINATOR_LOAD_IN_PROGRESS), (false, ErrorCode::NONE)]
        {
            let router = Router::new()
                .unary(producer_service::COMMIT_IN_TRANSACTION, |_, _| pending())
                .unary(producer_service::END_TRANSACTION, |_, _| ready(Ok(Default::default())));
            let call = Call::for_test(router, 3);
            let handlers = ConnectionHandlers::new(Arc::new(Topics::new(1, false)), Arc::default());
            let end = EndTxnRequest { committed, ..Default::default() };
            let requests = [Q::TxnOffsetCommit(Default::default()), Q::EndTxn(end)];
            let responses = join_all(requests.map(|request| handlers.handle(&call, request))).await;
            assert!(
                matches!(&responses[1], Ok(A::EndTxn(end)) if end.error_code == expected),
                "{responses:?}"
            );
        }
    }
}
