//! The parts of the topic calls that involve the topic's stores.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use trunkline_api::retry::is_retryable_elsewhere;
use trunkline_api::status::{reason, unavailable};
use trunkline_api::v1::{Topic, TopicOptions, TopicStats};
use trunkline_api::{Code, Message as _, Status};
use trunkline_cluster::topics::TopicClient;
use trunkline_placement::{holders, replicas_in};
use trunkline_ports::NodeContext;
use trunkline_rpc::{Peer, TrafficClass, trace};
use trunkline_types::limits::EXPIRY_CHECK_INTERVAL;
use trunkline_types::{MessageId, TopicId};
use trunkline_wire::internal::{ReadRequest, StoreFindTopicRequest, TopicQuery, store_service};

/// Time to wait for one store, in addition to the round trip.
const STORE_TIMEOUT: Duration = Duration::from_millis(500);
/// Time to wait for the sizes and rates of topics. A response without them is still useful.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);
/// Enough for a store's progress report and the leader's next trim, which are both due once a second. The wait must be
/// bounded, because no message is trimmed while a datacenter is unreachable.
const UPDATE_WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time for a trim to reach the stores of a dispatcher in another datacenter, in addition to the round trip.
const TRIM_MARGIN: Duration = Duration::from_millis(50);

/// Returns the IDs from the earliest retained message to the watermark, as reported by the nearest replica that responds.
pub(super) async fn readable_ids(
    ctx: &NodeContext,
    topic: TopicId,
    next_id: MessageId,
    deadline: Instant,
) -> Result<RangeInclusive<MessageId>, Status> {
    let map = ctx.map();
    let mut stores: Vec<_> = holders(&map, topic.bucket()).into_iter().map(|(store, _)| store).collect();
    stores.sort_by_key(|store| map.round_trip(&ctx.identity.datacenter, &store.datacenter));
    let request = range_request(ctx, topic, next_id.max(MessageId::FIRST));
    for store in stores {
        let round_trip = map.round_trip(&ctx.identity.datacenter, &store.datacenter);
        let options = trace::call_options(deadline.min(Instant::now() + STORE_TIMEOUT + round_trip));
        let peer = Peer::new(store.address.as_str(), TrafficClass::Calls);
        match ctx.network.call(&peer, store_service::READ, &request, options).await {
            Ok(response) => return Ok(MessageId(response.earliest)..=MessageId(response.watermark)),
            Err(status) if is_retryable_elsewhere(&status) => {}
            // The replica does not have the topic yet, so there is nothing to read.
            Err(status) if status.code() == Code::NotFound => return Ok(MessageId::FIRST..=MessageId(0)),
            Err(status) => return Err(status),
        }
    }
    Err(unavailable(reason::UNREACHABLE, format!("no store of topic {topic} can be reached")))
}

/// Returns the sizes and rates of `topics` by name. Omits the topics for which no store reports them.
pub(super) async fn stats(
    client: &TopicClient,
    topics: &[Topic],
    deadline: Instant,
) -> BTreeMap<String, TopicStats> {
    let queries: Vec<_> =
        topics.iter().map(|topic| TopicQuery { topic_id: topic.topic_id, message_id: 0 }).collect();
    let described = client.describe(&queries, deadline.min(Instant::now() + STATS_TIMEOUT)).await;
    let stats = topics.iter().zip(described).filter_map(|(topic, found)| {
        let found = found?;
        // The stores learn of a new topic just after the voters.
        Some((topic.name.clone(), found.stats.or(found.unknown_topic.then(TopicStats::default))?))
    });
    stats.collect()
}

/// Returns a read that starts after the last message, so that the response contains only the topic's range of IDs.
fn range_request(ctx: &NodeContext, topic: TopicId, after_last: MessageId) -> ReadRequest {
    ReadRequest {
        envelope: Some(ctx.envelope()),
        topic_id: topic.0,
        from: after_last.0,
        max_messages: 1,
        max_bytes: 1,
    }
}

/// Returns when reads and pops in this datacenter reflect the update of `topic` at Raft `index`, which expires the messages
/// below `expired_below`. Also returns after [`UPDATE_WAIT_MAX`], at `deadline`, or when a later change replaces the update.
pub(super) async fn await_update(
    ctx: &NodeContext,
    topics: &TopicClient,
    topic: &Topic,
    index: u64,
    expired_below: MessageId,
    deadline: Instant,
) {
    let (map, id) = (ctx.map(), TopicId(topic.topic_id));
    let is_replaced =
        || topics.recent_changes(id, |log| log.latest(id, "").is_some_and(|change| change.index > index));
    let stores = replicas_in(&map, id.bucket(), &ctx.identity.datacenter);
    let waits = stores.iter().map(|store| async {
        let peer = Peer::new(store.address.as_str(), TrafficClass::Calls);
        // A store that does not respond serves no reads either.
        while !is_replaced() && has_applied(ctx, &peer, topic, expired_below).await == Some(false) {
            sleep(POLL_INTERVAL).await;
        }
    });
    let is_applied =
        timeout_at(deadline.min(Instant::now() + UPDATE_WAIT_MAX), join_all(waits)).await.is_ok();
    if is_applied && expired_below > MessageId::FIRST {
        // Dispatchers may still have the expired messages in memory.
        let checked_at = Instant::now() + EXPIRY_CHECK_INTERVAL + map.round_trip_worst() + TRIM_MARGIN;
        sleep_until(checked_at.min(deadline)).await;
    }
}

/// Returns `None` if the store does not respond or does not have the topic.
async fn has_applied(
    ctx: &NodeContext,
    store: &Peer,
    topic: &Topic,
    expired_below: MessageId,
) -> Option<bool> {
    let call_options = || trace::call_options(Instant::now() + STORE_TIMEOUT);
    let find =
        StoreFindTopicRequest { envelope: Some(ctx.envelope()), name: topic.name.clone(), topic_id: 0 };
    let found = ctx.network.call(store, store_service::FIND_TOPIC, &find, call_options()).await.ok()?;
    if found.topic_id != topic.topic_id {
        return None;
    }
    if TopicOptions::decode(found.options).ok()? != topic.options.clone().unwrap_or_default() {
        return Some(false);
    }
    let read = range_request(ctx, TopicId(topic.topic_id), MessageId(1 << 62));
    let range = ctx.network.call(store, store_service::READ, &read, call_options()).await.ok()?;
    Some(MessageId(range.earliest) >= expired_below)
}
