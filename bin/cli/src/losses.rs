//! Describes what a destructive command would destroy, for its [confirmation](crate::confirm).
//!
//! Each function fails if the object of the command does not exist or cannot be looked up. A failure to look up further
//! details becomes part of the description.

use std::time::Duration;

use trunkline_api::admin_v1::{NodeReport, NodeStatus};
use trunkline_api::cause::Cause;
use trunkline_api::convert::duration::to_std;
use trunkline_api::status::not_found;
use trunkline_client::api::{
    GetTopicResponse, ListConsumerGroupsRequest, ListSubscriptionsRequest, StartPosition, Subscription,
    Topic, TopicOptions,
};
use trunkline_client::{Client, Code, StartAt};
use trunkline_health::{
    COMPACTION_WARNING, MOVED_KEYS_WARNING, at_most, growth_warning, messages_below, retained_messages,
};
use trunkline_types::{ByteSize, NodeId, Partition, Role};
use trunkline_wire::update_mask::Options as _;

use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::{Failure, describe};
use crate::output::{self, count};
use crate::{admin, listing};

/// Maximum number of subscriptions that are listed by name.
const SUBSCRIPTIONS_LISTED_MAX: usize = 10;
/// The warning about the deletion of a topic by a caller that may not see all subscriptions.
pub(crate) const UNSEEN_SUBSCRIPTIONS: &str = "Only the subscriptions that you may see were checked. Another one may still use this topic for its dead letters.";

/// Returns the error for a topic that does not exist.
pub(crate) fn no_such_topic(topic: &str) -> Failure {
    not_found(format!("there is no topic {topic}; `trunkline topics list` shows all topics")).into()
}

/// Returns the error for a subscription that does not exist.
pub(crate) fn no_such_subscription(topic: &str, consumer: &str) -> Failure {
    not_found(format!("consumer {consumer} is not subscribed to topic {topic}")).into()
}

async fn find_topic(client: &Client, topic: &str) -> Result<GetTopicResponse, Failure> {
    match client.current_topic(topic).await {
        Err(error) if error.code() == Code::NotFound => Err(no_such_topic(topic)),
        found => Ok(found?),
    }
}

/// Returns the ID and the options of a topic, as the subject of a confirmation.
pub(crate) async fn topic_identity(client: &Client, topic: &str) -> Result<Option<Topic>, Failure> {
    Ok(find_topic(client, topic).await?.topic)
}

/// Like [`topic_identity`], with the names of the subscriptions, if they can be listed.
pub(crate) async fn topic_with_consumers(
    client: &Client,
    topic: &str,
) -> Result<(Option<Topic>, Vec<String>), Failure> {
    let subscriptions = listing::all_subscriptions(client, topic, "").await.unwrap_or_default();
    Ok((topic_identity(client, topic).await?, subscriptions.into_iter().map(|one| one.consumer).collect()))
}

/// Returns the topic and the subscription without its progress, as the subject of a confirmation.
pub(crate) async fn subscription_identity(
    client: &Client,
    topic: &str,
    consumer: &str,
) -> Result<(Option<Topic>, Subscription), Failure> {
    let found = match client.subscription(topic, consumer).await {
        Err(error) if error.code() == Code::NotFound => return Err(no_such_subscription(topic, consumer)),
        found => found?.subscription.unwrap_or_default(),
    };
    Ok((topic_identity(client, topic).await?, Subscription { position: 0, ..found }))
}

/// Like [`retained_messages`], but exact for a compacted topic that has statistics.
fn message_count(topic: &GetTopicResponse) -> u64 {
    match topic.stats {
        Some(stats) if !at_most(topic).is_empty() => stats.retained_messages,
        _ => retained_messages(topic),
    }
}

/// Formats the number of the retained messages of all partitions.
fn all_messages(topic: &GetTopicResponse) -> String {
    let prefix = if topic.stats.is_some() { "" } else { at_most(topic) };
    format!("{prefix}{}", count(message_count(topic), "message"))
}

/// Formats the number of messages in a range of `ids` IDs as a part of all messages.
fn part_of_messages(topic: &GetTopicResponse, ids: u64) -> String {
    let prefix = at_most(topic);
    let messages = if prefix.is_empty() { ids } else { ids.min(message_count(topic)) };
    format!("{prefix}{messages} of {}", all_messages(topic))
}

/// Describes the deletion of a topic.
pub(crate) async fn of_topic(client: &Client, topic: &str) -> Result<String, Failure> {
    let found = find_topic(client, topic).await?;
    let messages = all_messages(&found);
    let size = found.stats.map(|stats| format!(" ({})", ByteSize(stats.retained_bytes))).unwrap_or_default();
    let mut lines =
        vec![format!("This permanently deletes topic {topic} and its {messages}{size} in every datacenter.")];
    if let Some(stats) = found.stats.filter(|stats| stats.delayed_messages > 0) {
        lines.push(format!("It also deletes {}.", count(stats.delayed_messages, "delayed message")));
    }
    let request =
        ListSubscriptionsRequest { topic: topic.to_owned(), with_status: true, ..Default::default() };
    match client.list_subscriptions(&request).await {
        Ok(page) if page.subscriptions.is_empty() => lines.push("The topic has no subscriptions.".to_owned()),
        Ok(page) => {
            let at_least = if page.next_page_token.is_empty() { "" } else { "at least " };
            let subscriptions = count(page.subscriptions.len() as u64, "subscription");
            lines.push(format!("It also deletes {at_least}{subscriptions}, including:"));
            let mut all: Vec<_> = page.subscriptions.iter().zip(&page.statuses).collect();
            all.sort_by_key(|(_, status)| std::cmp::Reverse(status.lag_messages));
            for (subscription, status) in all.into_iter().take(SUBSCRIPTIONS_LISTED_MAX) {
                let lag = match status.error {
                    Some(_) => "an unknown backlog".to_owned(),
                    None => count(status.lag_messages, "unacknowledged message"),
                };
                lines.push(format!("  {}, with {lag}", subscription.consumer));
            }
        }
        Err(error) => lines
            .push(format!("It also deletes its subscriptions, which cannot be listed: {}", describe(&error))),
    }
    let request = ListConsumerGroupsRequest { topic: topic.to_owned(), ..Default::default() };
    match client.list_consumer_groups(&request).await {
        Ok(page) if page.consumer_groups.is_empty() => {}
        Ok(page) => {
            let consumer_groups = count(page.consumer_groups.len() as u64, "consumer group");
            lines.push(format!("It also deletes the offsets of at least {consumer_groups}."));
        }
        Err(_) => lines.push("It also deletes the offsets of any consumer groups.".to_owned()),
    }
    match listing::all_subscriptions(client, "", "").await {
        Ok(all) => lines.extend(dead_letter_sources(&all, topic)),
        Err(error) => lines.push(format!("It is unknown whether it is a dead-letter topic: {error}")),
    }
    Ok(lines.join("\n"))
}

/// Returns the lines that name the subscriptions whose dead-letter topic is `topic`, if there are any.
fn dead_letter_sources(all: &[Subscription], topic: &str) -> Vec<String> {
    let is_source = |subscription: &&Subscription| {
        let policy = subscription.options.as_ref().and_then(|options| options.dead_letter.as_ref());
        policy.is_some_and(|policy| policy.topic == topic)
    };
    let sources: Vec<_> = all.iter().filter(is_source).collect();
    if sources.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![format!(
        "Warning: it is the dead-letter topic of {}, including:",
        count(sources.len() as u64, "subscription")
    )];
    let listed = sources.into_iter().take(SUBSCRIPTIONS_LISTED_MAX);
    lines.extend(listed.map(|source| format!("  {} of topic {}", source.consumer, source.topic)));
    lines
}

/// Describes the deletion of a subscription.
pub(crate) async fn of_subscription(client: &Client, topic: &str, consumer: &str) -> Result<String, Failure> {
    let found = match client.subscription(topic, consumer).await {
        Err(error) if error.code() == Code::NotFound => return Err(no_such_subscription(topic, consumer)),
        found => found?,
    };
    let (position, status) =
        (found.subscription.unwrap_or_default().position, found.status.unwrap_or_default());
    let place =
        if status.partition_count > 1 { String::new() } else { format!("is at position {position} and ") };
    let lag = count(status.lag_messages, "unacknowledged message");
    Ok(format!(
        "This permanently deletes the subscription of {consumer} to {topic}, which {place}has {lag}.\nThe messages stay \
         in the topic."
    ))
}

/// Describes the cancellation of all delayed messages of a topic.
pub(crate) async fn of_delayed(client: &Client, topic: &str) -> Result<String, Failure> {
    let stats = find_topic(client, topic).await?.stats;
    let waiting = stats.map_or_else(|| "unknown".to_owned(), |stats| stats.delayed_messages.to_string());
    Ok(format!(
        "This permanently cancels all delayed messages of {topic}, from all publishers and for all subscriptions. \
         Waiting now: {waiting}."
    ))
}

/// Describes a seek of `partition`, which must be that of `client`, or of all partitions.
pub(crate) async fn of_seek(
    client: &Client,
    topic: &str,
    consumer: &str,
    partition: Option<Partition>,
    to: StartPosition,
) -> Result<String, Failure> {
    let preview = match client.preview_seek(topic, consumer, to).await {
        Err(error) if partition.is_none() && matches!(Cause::of(&error), Cause::WrongPartition(_)) => {
            client.preview_seek_partitions(topic, consumer, to).await.map(|all| all.to_string())
        }
        result => result.map(|one| one.to_string()),
    };
    let effect = match preview {
        Ok(effect) => effect,
        // A seek needs only the manage permission, but the search for a time needs the consume permission.
        Err(error) if error.code() == Code::PermissionDenied => {
            format!("The number of skipped or replayed messages is unknown: {}", describe(&error))
        }
        Err(error) => return Err(error.into()),
    };
    let place = partition.map(|partition| format!("partition {partition} of ")).unwrap_or_default();
    Ok(format!("This moves {consumer} in {place}{topic}, and discards its acknowledgements.\n{effect}"))
}

/// Describes an update of a topic, which sets the fields of `new` that `paths` names. Returns `None` if the update
/// needs no confirmation.
pub(crate) async fn of_update(
    client: &Client,
    topic: &str,
    new: &TopicOptions,
    paths: &[&str],
) -> Result<Option<String>, Failure> {
    let found = find_topic(client, topic).await?;
    let old = found.topic.clone().and_then(|topic| topic.options).unwrap_or_default();
    Ok(describe_update(client, topic, found, old, new, paths).await)
}

/// Like [`of_update`], for an update from `old` to `new`, both of which have all options.
pub(crate) async fn of_change(
    client: &Client,
    topic: &str,
    old: &TopicOptions,
    new: &TopicOptions,
) -> Result<Option<String>, Failure> {
    let options = Vec::from_iter(TopicOptions::schema().fields());
    let paths = Vec::from_iter(options.iter().map(|option| option.name()));
    Ok(describe_update(client, topic, find_topic(client, topic).await?, old.clone(), new, &paths).await)
}

async fn describe_update(
    client: &Client,
    topic: &str,
    found: GetTopicResponse,
    old: TopicOptions,
    new: &TopicOptions,
    paths: &[&str],
) -> Option<String> {
    let duration = |time: Option<prost_types::Duration>| time.and_then(to_std).filter(|time| !time.is_zero());
    let age = |options: &TopicOptions| options.expiry_age().unwrap_or(Duration::MAX);
    let show = |time: Duration| {
        if time == Duration::MAX { "forever".to_owned() } else { output::age(time.as_secs()) }
    };
    let total = all_messages(&found);
    let older_than = async |limit: Duration| match client
        .message_ids_by_partition(topic, StartAt::Earliest, StartAt::Ago(limit))
        .await
    {
        Ok(older) => part_of_messages(&found, older.iter().map(|ids| ids.end - ids.start).sum()),
        Err(_) => format!("an unknown part of {total}"),
    };
    let mut lines = Vec::new();
    if paths.contains(&"retention_age") && age(new) < age(&old) {
        let (from, to, older) = (show(age(&old)), show(age(new)), older_than(age(new)).await);
        lines.push(format!(
            "This shortens the retention of {topic} from {from} to {to}. Older than that: {older}."
        ));
    }
    let size_limit = |options: &TopicOptions| {
        if options.retention_bytes == 0 { u64::MAX } else { options.retention_bytes }
    };
    if paths.contains(&"retention_bytes") && size_limit(new) < size_limit(&old) {
        let (limit, scope) =
            (new.retention_bytes, if found.partitions.len() > 1 { " per partition" } else { "" });
        let excess = excess(&found, limit)
            .map_or_else(|| format!("an unknown part of {total}"), |excess| format!("{excess} in {total}"));
        lines.push(format!("This limits {topic} to {}{scope}. Above that: {excess}.", ByteSize(limit)));
    }
    let protection = |options: &TopicOptions| duration(options.retain_until_acknowledged);
    if paths.contains(&"retain_until_acknowledged")
        && protection(new) < protection(&old)
        && !new.retain_forever
    {
        let limit =
            protection(new).unwrap_or_else(|| age(if paths.contains(&"retention_age") { new } else { &old }));
        let (to, older) = (show(limit), older_than(limit).await);
        lines.push(format!(
            "This keeps unacknowledged messages of {topic} for at most {to}. Older than that: {older}."
        ));
    }
    if new.retain_forever
        && paths.contains(&"retain_until_acknowledged")
        && protection(&old).is_some()
        && old.retention_bytes > 0
    {
        lines.push(format!("The size limit of {topic} then also applies to unacknowledged messages."));
    }
    if !lines.is_empty() {
        lines.push(
            "Messages beyond the retention are permanently deleted, even if they have not been read."
                .to_owned(),
        );
    }
    lines.extend(raised_declarations(&old, new).map(|(partition, id)| {
        let below = part_of_messages(&found, messages_below(&found, partition as usize, id));
        let id = output::message_id(partition, id);
        format!(
            "This lets consumers of {topic} skip each message below ID {id} ({below}) that is corrupt on \
                 every replica. Intact messages are still delivered."
        )
    }));
    lines.extend(compaction_warnings(&old, new, paths).map(str::to_owned));
    let (from, to) = (old.partition_count(), new.partition_count());
    if paths.contains(&"partitions") && to > from {
        lines.push(format!("This raises the partitions of {topic} from {from} to {to}."));
        let request =
            ListSubscriptionsRequest { topic: topic.to_owned(), order_by_lag: true, ..Default::default() };
        lines.extend(growth_warning(&client.list_subscriptions(&request).await));
    }
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Returns the warnings about an update that turns compaction on, or adds partitions to a compacted topic.
fn compaction_warnings(
    old: &TopicOptions,
    new: &TopicOptions,
    paths: &[&str],
) -> impl Iterator<Item = &'static str> {
    let starts = new.is_compacted() && !old.is_compacted();
    let grows = paths.contains(&"partitions") && new.partition_count() > old.partition_count();
    let is_compacted =
        if paths.contains(&"cleanup_policy") { new.is_compacted() } else { old.is_compacted() };
    let moves_keys = grows && is_compacted;
    starts.then_some(COMPACTION_WARNING).into_iter().chain(moves_keys.then_some(MOVED_KEYS_WARNING))
}

/// Formats the part of a topic's size by which its partitions exceed `limit` bytes each. Returns `None` if it is unknown.
fn excess(topic: &GetTopicResponse, limit: u64) -> Option<String> {
    let total = topic.stats?.retained_bytes;
    let sizes = topic.partitions.iter().filter_map(|info| info.stats).map(|stats| stats.retained_bytes);
    let excess: u64 = match topic.partitions.len() {
        0 | 1 => total.saturating_sub(limit),
        _ => sizes.map(|bytes| bytes.saturating_sub(limit)).sum(),
    };
    Some(format!("{} of {}", ByteSize(excess), ByteSize(total)))
}

/// Returns each partition in which `new` declares more messages lost than `old`, with the new ID.
fn raised_declarations(old: &TopicOptions, new: &TopicOptions) -> impl Iterator<Item = (u32, u64)> {
    let first = (new.declared_lost_below > old.declared_lost_below).then_some((0, new.declared_lost_below));
    let further = new.partitions_lost_below.iter().map(|(partition, id)| (*partition, *id));
    first
        .into_iter()
        .chain(further.filter(move |(partition, id)| Some(id) > old.partitions_lost_below.get(partition)))
}

/// Returns the stores and voters of the cluster, each with the part of its status that is known.
async fn stateful_nodes(
    context: &Context,
    connection: &AdminConnection,
) -> Result<Vec<(NodeStatus, NodeReport)>, Failure> {
    let response = admin::status(context, connection).await?;
    let nodes =
        response.nodes.into_iter().filter_map(|mut node| node.status.take().map(|status| (node, status)));
    Ok(nodes.filter(|(_, status)| status.role.parse::<Role>().is_ok_and(|role| role.is_stateful())).collect())
}

/// Describes the declaration that a datacenter is lost.
pub(crate) async fn of_datacenter(
    context: &Context,
    connection: &AdminConnection,
    datacenter: &str,
) -> Result<String, Failure> {
    let nodes = stateful_nodes(context, connection).await?;
    let (own, others): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|(_, status)| status.datacenter == datacenter);
    if own.is_empty() {
        let problem =
            format!("there is no datacenter {datacenter}; `trunkline status` shows all datacenters");
        return Err(Failure::Usage(problem));
    }
    let responding = own.iter().filter(|(node, _)| node.error.is_empty()).count();
    let mut text = format!(
        "This lets messages expire before {datacenter} has received them, so its consumers may never get them.\n\
         Stores and voters of {datacenter} that respond: {responding} of {}.",
        own.len()
    );
    let streams = others.iter().flat_map(|(_, status)| &status.replication);
    let streams = streams.filter(|stream| stream.from_datacenter == datacenter && !stream.connected);
    if let Some(silence_ms) = streams.map(|stream| stream.behind_ms).min().filter(|_| responding == 0) {
        text += &format!(" The last contact was {} ago.", output::age(silence_ms / 1_000));
    }
    Ok(text)
}

/// Describes the replacement of the node whose name or ID is `old`.
pub(crate) async fn of_node(
    context: &Context,
    connection: &AdminConnection,
    old: &str,
) -> Result<String, Failure> {
    let nodes = stateful_nodes(context, connection).await?;
    let is_old = |(node, status): &&(NodeStatus, NodeReport)| {
        node.name == old || NodeId(status.node).to_string() == old
    };
    let Some((node, status)) = nodes.iter().find(is_old) else {
        return Err(Failure::Usage(format!(
            "there is no store or voter {old}; `trunkline status` shows all nodes"
        )));
    };
    let mut lines = vec![format!(
        "This permanently removes {} ({} in {}) from the cluster. Data that only this node has is lost.",
        node.name, status.role, status.datacenter
    )];
    if node.error.is_empty() {
        let used = node.disk.map(|disk| format!(", and its disk holds {}", ByteSize(disk.used_bytes)));
        lines.push(format!("Warning: the node still responds{}.", used.unwrap_or_default()));
    }
    let peers = nodes.iter().filter(|(peer, other)| other.role == status.role && peer.name != node.name);
    let (up, down): (Vec<_>, Vec<_>) = peers.partition(|(peer, _)| peer.error.is_empty());
    lines.push(format!(
        "Other {} nodes that respond: {} of {}.",
        status.role,
        up.len(),
        up.len() + down.len()
    ));
    let copying = up.iter().filter(|(_, other)| {
        other.store.as_ref().is_some_and(|store| store.indexes_missing + store.records_missing > 0)
    });
    lines.extend(copying.map(|(peer, _)| format!("Warning: {} is still copying its data.", peer.name)));
    Ok(lines.join("\n"))
}
