//! The calls that describe transactions. All their reads are linearizable.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use trunkline_api::{Message as _, v1};
use trunkline_rpc::Caller;
use trunkline_types::access::Permission;
use trunkline_types::limits::PAGE_BYTES_MAX;
use trunkline_types::{GroupId, TopicId};
use trunkline_wire::internal::order_service::LIST_OPEN_TRANSACTIONS;
use trunkline_wire::internal::transaction_coordinator_service::SCAN_TRANSACTIONS;
use trunkline_wire::internal::{
    ListOpenTransactionsRequest, OpenTransaction, ScanTransactionsRequest, ScanTransactionsResponse,
    TransactionalIdPattern,
};

use crate::error::PopError;
use crate::shared::Shared;
use crate::shared::calls::validate;
use crate::shared::partitions::try_all;

/// Lists the position groups one after another. The page token is the last transactional ID, which also gives its group.
pub(super) async fn page(
    shared: &Shared,
    caller: &Caller,
    request: &v1::ListTransactionsRequest,
    deadline: Instant,
) -> Result<v1::ListTransactionsResponse, PopError> {
    let (map, after) = (shared.ctx.map(), request.page_token.clone());
    let first = if after.is_empty() { 0 } else { map.transaction_coordinator(&after).number };
    let mut query = ScanTransactionsRequest { after, open_only: request.open_only, ..Default::default() };
    for pattern in shared.access.visible_transactional_ids(caller) {
        query.patterns.push(TransactionalIdPattern { prefix: pattern.prefix, exact: pattern.exact });
    }
    let mut page = v1::ListTransactionsResponse::default();
    for number in first..map.position_groups {
        let scanned = scan(shared, GroupId::position(number), query.clone(), deadline).await?;
        page.transactions.extend(scanned.transactions);
        if let Some(last) = page.transactions.last()
            && (scanned.more || page.encoded_len() >= PAGE_BYTES_MAX)
        {
            page.next_page_token = last.transactional_id.clone();
            break;
        }
        query.after.clear();
    }
    Ok(page)
}

/// Returns one transactional ID with its partitions. Under protocol version 2, only the ordering groups know them all.
pub(super) async fn describe(
    shared: &Shared,
    caller: &Caller,
    name: &str,
    open_only: bool,
    deadline: Instant,
) -> Result<Option<v1::TransactionSummary>, PopError> {
    let patterns = vec![TransactionalIdPattern { prefix: name.to_owned(), exact: true }];
    let query = ScanTransactionsRequest { patterns, open_only, with_partitions: true, ..Default::default() };
    let group = shared.ctx.map().transaction_coordinator(name);
    let mut found = scan(shared, group, query, deadline).await?.transactions.pop();
    if let Some(summary) = found.as_mut().filter(|summary| summary.state() == v1::TransactionState::Open) {
        let mut topics = BTreeMap::<String, BTreeSet<u32>>::new();
        for open in open_partitions(shared, None, name, deadline).await? {
            topics.entry(open.topic).or_default().insert(TopicId(open.topic_id).partition().get());
        }
        for entry in summary.topics.drain(..) {
            topics.entry(entry.topic).or_default().extend(entry.partitions);
        }
        let visible = shared.access.visible_topics(caller);
        topics.retain(|topic, _| visible.iter().any(|pattern| pattern.matches(topic)));
        for (topic, partitions) in topics {
            summary.topics.push(v1::TopicPartitions { topic, partitions: Vec::from_iter(partitions) });
        }
    }
    Ok(found)
}

pub(super) async fn held_partitions(
    shared: &Shared,
    caller: &Caller,
    topic: &str,
    deadline: Instant,
) -> Result<v1::ListHeldPartitionsResponse, PopError> {
    let mut only = None;
    if !topic.is_empty() {
        let name = validate::topic(topic)?;
        shared.access.check_visible(caller, &[Permission::Push, Permission::Manage], &name)?;
        only = Some(shared.find_topic(&name, deadline).await?);
    }
    let mut all = open_partitions(shared, only, "", deadline).await?;
    let (visible, mut bytes) = (shared.access.visible_topics(caller), 0);
    all.retain(|open| visible.iter().any(|pattern| pattern.matches(&open.topic)));
    all.sort_by_key(|open| Reverse(open.age_ms));
    let partitions = all.into_iter().map_while(|open| {
        bytes += open.encoded_len();
        (bytes <= 2 * PAGE_BYTES_MAX).then(|| v1::HeldPartition {
            topic: open.topic,
            partition: TopicId(open.topic_id).partition().get(),
            first_id: open.first_id,
            transactional_id: open.transactional_id,
            producer: Some(v1::ProducerEpoch { id: open.producer_id, epoch: open.producer_epoch }),
            age: Duration::from_millis(open.age_ms).try_into().ok(),
        })
    });
    Ok(v1::ListHeldPartitionsResponse { partitions: partitions.collect() })
}

async fn scan(
    shared: &Shared,
    group: GroupId,
    query: ScanTransactionsRequest,
    deadline: Instant,
) -> Result<ScanTransactionsResponse, PopError> {
    let envelope = Some(shared.ctx.envelope());
    let request = ScanTransactionsRequest { envelope, position_group: group.to_u32(), ..query };
    Ok(shared.peers.call_voters(group, SCAN_TRANSACTIONS, &request, deadline).await?)
}

/// Asks the ordering groups for the partitions with records of open transactions. An empty `transactional_id` selects all.
async fn open_partitions(
    shared: &Shared,
    topic: Option<TopicId>,
    transactional_id: &str,
    deadline: Instant,
) -> Result<Vec<OpenTransaction>, PopError> {
    let (map, mut calls) = (shared.ctx.map(), Vec::new());
    for group in (0..map.ordering_groups).map(GroupId::ordering) {
        if topic.is_none_or(|id| map.ordering_group(id.bucket()) == group) {
            let request = ListOpenTransactionsRequest {
                envelope: Some(shared.ctx.envelope()),
                group: group.to_u32(),
                topic_id: topic.map_or(0, |id| id.0),
                transactional_id: transactional_id.to_owned(),
                confirmed: true,
            };
            calls.push(async move {
                shared.peers.call_voters(group, LIST_OPEN_TRANSACTIONS, &request, deadline).await
            });
        }
    }
    Ok(try_all(calls).await?.into_iter().flat_map(|response| response.transactions).collect())
}
