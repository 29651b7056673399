//! The page of one topic: its charts, its options, and the search among its messages, which affects no subscription.

use std::ops::Range;
use std::time::Duration;

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use tokio::time::{Instant, timeout};
use trunkline_api::Status;
use trunkline_client::api::{GetTopicResponse, ReceivedMessage, SlowProducer, TopicOptions};
use trunkline_client::{Client, MessageFilter, SearchOrder, StartAt};
use trunkline_health::{LONG_TRANSACTION_ADVICE, unconditional_warning};
use trunkline_types::limits::{PARTITIONS_MAX, READ_MESSAGES_MAX, TRANSACTION_LONG_MS};
use trunkline_types::{Partition, PartitionCount, Partitioner};

use super::{abort, topics};
use crate::chart::{self, Measure};
use crate::layout::{
    Page, Section, Tone, cut_off_notice, empty, failure, figure, heading, is_denied, notice, table,
};
use crate::session::Session;
use crate::{format, option_form, payload, urls};

const ROWS_DEFAULT: u64 = 20;
const ROWS_MAX: u64 = 500;
/// A request stops its search when it has reached one of these limits, and offers a link that continues it.
const SEARCH_MESSAGES_MAX: u64 = 100_000;
const SEARCH_BYTES_MAX: u64 = 64 << 20;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(10);
/// A page is not live if it reads more than this, because reads count toward the user's quota.
const LIVE_BYTES_MAX: u64 = 1 << 20;
/// The wait for the open transactions. A page must also load without a quorum.
const HELD_TIMEOUT: Duration = Duration::from_secs(1);

/// The fields of the search form, of which empty ones select everything, and the position within its results.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Browse {
    topic: String,
    /// See [`Self::searched`].
    partition: String,
    key: String,
    attribute: String,
    text: String,
    from: String,
    until: String,
    /// The number of rows. With it, or without `from`, the search starts at the newest message.
    last: String,
    /// The ID at which the search continues, exclusive.
    before: Option<u64>,
    after: Option<u64>,
    /// The ID of the message that the user has just pushed.
    pushed: Option<u64>,
    /// Whether the user has just saved the options.
    saved: bool,
}

impl Browse {
    /// Returns the name, the label, the value and an example of each field of the form.
    fn fields(&self) -> [[&str; 4]; 6] {
        [
            ["key", "Key", &self.key, "customer-7"],
            ["attribute", "Attribute", &self.attribute, "name=value"],
            ["text", "Payload contains", &self.text, "any text"],
            ["from", "From", &self.from, "ID, time or 2h ago"],
            ["until", "Until", &self.until, "ID, time or 1h ago"],
            ["last", "Last", &self.last, "20"],
        ]
    }

    /// Returns the partition to search: the selected one, or else that of the key, or else the first.
    fn searched(&self, count: PartitionCount) -> Result<Partition, Status> {
        let of_key =
            (!self.key.is_empty()).then(|| Partitioner::new(count, 0, 0).choose(Some(self.key.as_bytes())));
        Ok(partition(&self.partition)?.or(of_key).unwrap_or_default())
    }

    fn filter(&self) -> MessageFilter {
        let stated = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let attributes = stated(self.attribute.trim()).into_iter().collect();
        MessageFilter { key: stated(&self.key), attributes, text: self.text.clone() }
    }

    /// Returns the address of the same search. `cursor` is `before` or `after`, or empty to start again.
    fn url(&self, cursor: &str, id: u64) -> String {
        let id = if cursor.is_empty() { String::new() } else { id.to_string() };
        let mut parameters = vec![
            ("topic", self.topic.as_str()),
            ("partition", self.partition.as_str()),
            (cursor, id.as_str()),
        ];
        parameters.extend(self.fields().map(|[name, _, value, _]| (name, value)));
        urls::with_query("/topic", &parameters)
    }
}

/// The result of one request's search.
#[derive(Default)]
struct Found {
    /// Newest first.
    rows: Vec<Markup>,
    /// The IDs that the form selects, and the part of them that this request has examined.
    selected: Range<u64>,
    examined: Range<u64>,
    bytes_read: u64,
    /// The address that continues the search, if a limit or `error` has stopped it.
    unfinished: Option<String>,
    error: Option<Status>,
}

pub(super) async fn show(session: Session, Query(browse): Query<Browse>) -> Result<Page, Page> {
    let (client, topic) = (session.client()?, browse.topic.as_str());
    let described = client.topic(topic).await?;
    let options = described.topic.clone().and_then(|topic| topic.options).unwrap_or_default();
    let (history, slow, held) =
        tokio::join!(client.history(topic, ""), client.slow_producers(topic), held_notice(&client, topic));
    // The list is only a hint, so the page does not report its failure.
    let slow = slow.unwrap_or_default();
    let (count, searched) = (options.partition_count(), browse.searched(options.partition_count())?);
    let reader = client.in_partition(searched);
    // A read would be retried until its deadline.
    let found = if options.is_restoring() { Ok(Found::default()) } else { search(&reader, &browse).await };
    let found = found.unwrap_or_else(|error| Found { error: Some(error), ..Found::default() });
    let is_live = browse.filter().is_empty()
        && found.bytes_read <= LIVE_BYTES_MAX
        && !found.error.as_ref().is_some_and(is_denied);
    let url = |path: &str| urls::with_query(path, &[("topic", topic)]);
    let controls = html! {
        div.row {
            a.button href={ (url("/subscriptions")) "&exact=true" } { "Subscriptions" }
            a.button href=(url("/consumer-groups")) { "Consumer groups" }
            a.button.primary href=(url("/push")) { "Push a message" }
        }
    };
    let body = html! {
        (heading(topic, html! { a href="/topics" { "Topics" } " / " (topic) }, controls))
        @if let Some(id) = browse.pushed.map(|id| format::id(searched.get(), id)) {
            (notice(Tone::Good, "Done", &format!("Pushed message {id}"), "", Some((&urls::message(topic, id), "Show"))))
        }
        @if browse.saved { (notice(Tone::Good, "Done", "The topic is saved", "", None)) }
        (restore(&options, &described))
        @if let Some(text) = unconditional_warning(&options) { (notice(Tone::Warning, "Warning", "Pushes are not conditional", text, None)) }
        div.stack id="stats" data-live[is_live] {
            (cut_off_notice(described.cut_off))
            (held)
            (figures(topic, &described))
            (slow_producers(&slow, options.kafka_local_acks))
            (chart::card("The last hour", &history, &Measure::ALL))
        }
        @if options.is_compacted() { (key_form(topic)) }
        section.card {
            header { h2 { "Messages" @if count > PartitionCount::ONE { " of partition " (searched) } } }
            form.search action="/topic" {
                input type="hidden" name="topic" value=(topic);
                @if count > PartitionCount::ONE {
                    (partition_choice(count.get(), "of the key, or 0", Some(searched).filter(|_| !browse.partition.is_empty())))
                }
                @for [name, label, value, example] in browse.fields() {
                    label { (label) input name=(name) value=(value) placeholder=(example); }
                }
                button { "Find" }
            }
            div id="messages" data-live[is_live] { (results(&browse, found)) }
        }
        @if count > PartitionCount::ONE {
            section.card id="partitions" data-live[is_live] { header { h2 { "Partitions" } } (partitions(topic, &described)) }
        }
        section.card {
            header {
                h2 { "Options" }
                div.row { a.button href=(url("/topic/edit")) { "Edit" } a.button href=(url("/topic/delete")) { "Delete" } }
            }
            (option_form::TOPIC.facts(&options.with_defaults()))
        }
    };
    Ok(Page::new(Section::Topics, topic, body))
}

/// Names the oldest transaction that delays the readers of `topic`, if it is a long one.
pub(super) async fn held_notice(client: &Client, topic: &str) -> Markup {
    let Ok(Ok(held)) = timeout(HELD_TIMEOUT, client.held_partitions(topic)).await else { return html! {} };
    let oldest = held.into_iter().next().unwrap_or_default();
    let age = Duration::try_from(oldest.age.unwrap_or_default()).unwrap_or_default();
    if age < Duration::from_millis(TRANSACTION_LONG_MS) {
        return html! {};
    }
    let (name, age) = (format::untrusted(&oldest.transactional_id), format::duration(age));
    let title = format!(
        "The transaction of {name} has delayed the readers of partition {} for {age}",
        oldest.partition
    );
    notice(Tone::Warning, "Warning", &title, LONG_TRANSACTION_ADVICE, Some((&abort::url(&oldest), "Abort")))
}

fn key_form(topic: &str) -> Markup {
    html! {
        section.card {
            header { h2 { "Current value" } }
            form.search action="/topic/key" {
                input type="hidden" name="topic" value=(topic);
                label { "Key" input name="key" placeholder="customer-7"; }
                button { "Get" }
            }
        }
    }
}

fn restore(options: &TopicOptions, described: &GetTopicResponse) -> Markup {
    let Some(restore) = &options.restore else { return html! {} };
    let (source, last_id) = (restore.source_topic_id, restore.last_id);
    let further = &options.restored_partitions;
    if restore.complete {
        let end = if further.is_empty() { format!(", up to message ID {last_id}") } else { String::new() };
        return notice(Tone::Neutral, "Restored", &format!("Restored from topic ID {source}{end}"), "", None);
    }
    let title = if further.is_empty() {
        format!("The restore has reached message ID {} of {last_id}", described.watermark)
    } else {
        let last_ids = [last_id].into_iter().chain(further.iter().map(|one| one.last_id));
        let done =
            described.partitions.iter().zip(last_ids).filter(|(one, last_id)| one.watermark >= *last_id);
        format!("The restore has completed {} of {} partitions", done.count(), further.len() + 1)
    };
    let text = "Clients cannot use the topic yet. If the restore was interrupted, repeat its command.";
    notice(Tone::Warning, "Restoring", &title, text, None)
}

fn figures(topic: &str, described: &GetTopicResponse) -> Markup {
    let labels = ["Messages/s", "Throughput", "Messages", "Size"];
    html! {
        dl.card.figures {
            @for (label, value) in labels.into_iter().zip(topics::values(described.stats)) {
                (figure(label, value, Tone::Neutral))
            }
            @if let Some(only) = described.partitions.first().filter(|first| described.partitions.len() == 1 && first.compacted_below > 0) {
                (figure("Compacted below ID", html! { (only.compacted_below) }, Tone::Neutral))
            }
            @if let Some(stats) = described.stats.filter(|stats| stats.delayed_messages > 0) {
                (figure("Delayed", html! { a href=(urls::delayed(topic, "")) { (format::count(stats.delayed_messages)) } }, Tone::Neutral))
            }
        }
    }
}

fn partitions(topic: &str, described: &GetTopicResponse) -> Markup {
    let is_compacted = described.partitions.iter().any(|one| one.compacted_below > 0);
    let rows = described.partitions.iter().enumerate().map(|(number, one)| {
        let url = urls::with_query("/topic", &[("topic", topic), ("partition", &number.to_string())]);
        html! {
            td { a href=(url) { (number) } }
            td.number { (one.earliest) }
            td.number { (one.watermark) }
            @for value in topics::values(one.stats) { td.number { (value) } }
            @if is_compacted { td.number { (one.compacted_below) } }
        }
    });
    let mut headings =
        vec!["Partition", ">First ID", ">Last ID", ">Messages/s", ">Throughput", ">Messages", ">Size"];
    headings.extend(is_compacted.then_some(">Compacted below"));
    table(&headings, rows)
}

/// Returns the form field `partition` for a topic that has `count` of them. `unset` describes its empty value.
pub(super) fn partition_choice(count: u32, unset: &str, selected: Option<Partition>) -> Markup {
    let selected = selected.map(Partition::get);
    html! {
        label {
            "Partition"
            select name="partition" {
                option value="" { (unset) }
                @for number in 0..count { option value=(number) selected[selected == Some(number)] { (number) } }
            }
        }
    }
}

/// Parses the form field `partition`, which may be empty.
pub(super) fn partition(text: &str) -> Result<Option<Partition>, Status> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    let parsed = text.trim().parse::<u32>().ok().and_then(Partition::new);
    let invalid = || Status::invalid_argument(format!("Partition: expected a number below {PARTITIONS_MAX}"));
    parsed.map(Some).ok_or_else(invalid)
}

/// Parses the position in the form field that is labeled `field`.
pub(super) fn position(field: &str, text: &str) -> Result<StartAt, Status> {
    let parsed = text.trim().trim_end_matches(" ago").parse::<StartAt>();
    parsed.map_err(|error| Status::invalid_argument(format!("{field}: {error}")))
}

async fn search(client: &Client, browse: &Browse) -> Result<Found, Status> {
    let from = if matches!(browse.from.trim(), "" | "latest") {
        None
    } else {
        Some(position("From", &browse.from)?)
    };
    let until =
        if browse.until.trim().is_empty() { StartAt::Latest } else { position("Until", &browse.until)? };
    let last = match browse.last.trim().parse::<u64>() {
        Ok(last @ 1..=ROWS_MAX) => Some(last),
        _ if browse.last.trim().is_empty() => None,
        _ => return Err(Status::invalid_argument(format!("Last: expected a number from 1 to {ROWS_MAX}"))),
    };
    let selected = client.message_ids(&browse.topic, from.unwrap_or(StartAt::Earliest), until).await?;
    let Range { start, end } = selected;
    let (ids, order) = match (browse.before, browse.after) {
        (Some(before), _) => (start..before.clamp(start, end), SearchOrder::NewestFirst),
        (_, Some(after)) => (after.saturating_add(1).clamp(start, end)..end, SearchOrder::OldestFirst),
        _ if from.is_some() && last.is_none() => (start..end, SearchOrder::OldestFirst),
        _ => (start..end, SearchOrder::NewestFirst),
    };
    let mut search = client.search(&browse.topic, browse.filter(), ids.clone(), order);
    let (mut found, mut missing) = (Found { selected, ..Found::default() }, last.unwrap_or(ROWS_DEFAULT));
    let stop_at = Instant::now() + SEARCH_TIME_MAX;
    let mut reads = 0;
    loop {
        let rest = search.remaining();
        let (examined, next) = match order {
            SearchOrder::NewestFirst => (rest.end..ids.end, browse.url("before", rest.end)),
            SearchOrder::OldestFirst => {
                (ids.start..rest.start, browse.url("after", rest.start.saturating_sub(1)))
            }
        };
        // A read can cover many IDs that compaction has removed.
        let is_at_limit = (examined.end - examined.start).min(reads * READ_MESSAGES_MAX as u64)
            >= SEARCH_MESSAGES_MAX
            || found.bytes_read >= SEARCH_BYTES_MAX
            || Instant::now() >= stop_at;
        found.examined = examined;
        found.unfinished = (missing > 0 && !rest.is_empty()).then_some(next);
        if found.unfinished.is_none() || is_at_limit || found.error.is_some() {
            break;
        }
        reads += 1;
        match search.next(missing).await {
            Ok(page) => {
                let page = page.unwrap_or_default();
                missing -= page.messages.len() as u64;
                found.bytes_read += page.bytes_read;
                found.rows.extend(page.messages.iter().map(|received| cells(&browse.topic, received)));
            }
            Err(error) => found.error = Some(error),
        }
    }
    if order == SearchOrder::OldestFirst {
        found.rows.reverse();
    }
    Ok(found)
}

fn cells(topic: &str, received: &ReceivedMessage) -> Markup {
    html! {
        td.nowrap { a href=(urls::message(topic, received.partitioned_id())) { (received.partitioned_id()) } }
        td.nowrap.muted { (format::time(received.push_time)) }
        (payload::cells(received))
    }
}

fn results(browse: &Browse, Found { rows, selected, examined, unfinished, error, .. }: Found) -> Markup {
    let is_filtered = !browse.filter().is_empty();
    html! {
        @if let Some(error) = &error {
            (failure("The messages cannot be read", error))
        } @else if let Some(url) = &unfinished {
            @let text = "One request examines a limited number of messages. `trunkline tail` has no such limit.";
            (notice(Tone::Neutral, "Incomplete", "The search has not reached its end", text, Some((url.as_str(), "Continue"))))
        } @else if rows.is_empty() && is_filtered {
            (empty("No message matches", "The key and the attribute must match exactly, and case matters."))
        } @else if rows.is_empty() {
            (empty("No messages", "Messages appear here when they are pushed."))
        }
        @if !rows.is_empty() { (table(&["ID", "Pushed (UTC)", "Key", ">Size", "Payload"], rows)) }
        footer {
            span {
                @if is_filtered && !examined.is_empty() { "Searched IDs " (examined.start) " to " (examined.end - 1) ". " }
                "Browsing does not affect subscriptions."
            }
            span.pager {
                @if browse.before.or(browse.after).is_some() { a href=(browse.url("", 0)) { "First page" } }
                @if examined.end < selected.end { a href=(browse.url("after", examined.end.saturating_sub(1))) { "← Newer" } }
                @if examined.start > selected.start { a href=(browse.url("before", examined.start)) { "Older →" } }
            }
        }
    }
}

const SLOW_PRODUCERS_TITLE: &str =
    "These producers send only a few small batches at a time, and then wait for another datacenter";
const BATCHING: &str = "Let them send more records before they wait: raise `batch.size` and `linger.ms`, and do not flush \
                        after each record. Java keeps five batches in flight with `enable.idempotence=true`.";
const LOCAL_ACKS: &str = "For logs and metrics, you can instead update the topic with `--kafka-local-acks`. Producers then get \
                          no offsets, and the loss of their datacenter can lose or reorder records.";

/// Lists the Kafka producers that the WAN limits, if any, with the remedy. `has_local_acks` is the topic's option.
fn slow_producers(producers: &[SlowProducer], has_local_acks: bool) -> Markup {
    let remedy = if has_local_acks { BATCHING.to_owned() } else { format!("{BATCHING} {LOCAL_ACKS}") };
    let rows = producers.iter().map(|producer| {
        html! {
            td { (format::or_none(&producer.client_id)) }
            td { (producer.datacenter) }
            td.number { (format::rate(producer.messages_per_second)) }
            td.number { (format::bytes(producer.batch_bytes)) }
            td.number { (format::period(producer.latency)) }
        }
    });
    html! {
        @if !producers.is_empty() {
            section.card {
                header { h2 { "Slow Kafka producers" } }
                (notice(Tone::Warning, "Slow", SLOW_PRODUCERS_TITLE, &remedy, None))
                (table(&["Client ID", "Datacenter", ">Messages/s", ">Batch size", ">Latency"], rows))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_producers_have_escaped_names_and_only_unused_remedies() {
        assert_eq!(slow_producers(&[], false).0, "");
        let producers = [SlowProducer { client_id: "<script>".to_owned(), ..SlowProducer::default() }];
        let page = slow_producers(&producers, false).0;
        assert!(page.contains("&lt;script&gt;") && page.contains("--kafka-local-acks"), "{page}");
        let page = slow_producers(&producers, true).0;
        assert!(page.contains("linger.ms") && !page.contains("--kafka-local-acks"), "{page}");
    }
}
