//! The page of one topic: its figures, charts and options, around the search among its messages.

use std::time::Duration;

use axum::extract::Query;
use maud::{Markup, html};
use serde::Deserialize;
use tokio::time::timeout;
use trunkline_client::Client;
use trunkline_client::api::{GetTopicResponse, SlowProducer, TopicOptions};
use trunkline_health::{LONG_TRANSACTION_ADVICE, unconditional_warning};
use trunkline_types::PartitionCount;
use trunkline_types::limits::TRANSACTION_LONG_MS;

use super::search::{self, Browse, Found};
use super::{abort, topics};
use crate::chart::{self, Measure};
use crate::layout::{Page, Section, Tone, figure, heading, notice, table};
use crate::session::Session;
use crate::{format, option_form, urls};

/// The wait for the open transactions. A page must also load without a quorum.
const HELD_TIMEOUT: Duration = Duration::from_secs(1);

/// The action that has led the user to the page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Done {
    /// The ID of the message that the user has pushed, in the selected partition.
    pushed: Option<u64>,
    /// Whether that push has created the topic.
    created: bool,
    /// Whether the user has saved the options.
    saved: bool,
}

pub(super) async fn show(
    session: Session,
    Query(browse): Query<Browse>,
    Query(done): Query<Done>,
) -> Result<Page, Page> {
    let (client, topic) = (session.client()?, browse.topic.as_str());
    let described = client.topic(topic).await?;
    let options = described.topic.clone().and_then(|topic| topic.options).unwrap_or_default();
    let (history, slow, held) =
        tokio::join!(client.history(topic, ""), client.slow_producers(topic), held_notice(&client, topic));
    // The list is only a hint, so the page does not report its failure.
    let slow = slow.unwrap_or_default();
    // A read would be retried until its deadline.
    let found = if options.is_restoring() { Found::default() } else { search::run(&client, &browse).await };
    let (count, is_live) = (options.partition_count(), found.is_live(&browse));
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
        @if done.created {
            @let text = "It did not exist, so no subscription has received the message. If the name is misspelled, delete the topic.";
            (notice(Tone::Warning, "New topic", &format!("The push has created the topic {topic}"), text, None))
        }
        @if let Some(id) = done.pushed.map(|id| format::id(browse.partition.parse().unwrap_or(0), id)) {
            (notice(Tone::Good, "Done", &format!("Pushed message {id}"), "", Some((&urls::message(topic, id), "Show"))))
        }
        @if done.saved { (notice(Tone::Good, "Done", "The topic is saved", "", None)) }
        (restore(&options, &described))
        @if let Some(text) = unconditional_warning(&options) { (notice(Tone::Warning, "Warning", "Pushes are not conditional", text, None)) }
        div.stack id="stats" data-live[is_live] {
            (held)
            (figures(topic, &described))
            (slow_producers(&slow, options.kafka_local_acks))
            (chart::card("The last hour", &history, &Measure::ALL))
        }
        @if options.is_compacted() { (key_form(topic)) }
        (found.card(&browse, count))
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
