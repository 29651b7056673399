//! The status of a subscription, as `trunkline lag` and `trunkline subscriptions describe` print it.

use std::io::{self, Write};

use serde_json::{Value, json};
use trunkline_client::api::{
    ConnectedClient, MessageAttempts, Subscription, SubscriptionOptions, SubscriptionStatus,
};
use trunkline_json::to_json;

use crate::output::{self, cell, lag_time, or_dash, time_span};

/// A subscription with its progress.
#[derive(Debug)]
pub(crate) struct Detail {
    pub(crate) subscription: Subscription,
    pub(crate) status: SubscriptionStatus,
}

impl Detail {
    pub(crate) fn to_json(&self) -> Value {
        json!({"subscription": to_json(&self.subscription), "status": to_json(&self.status)})
    }

    /// Formats the lag in messages, such as `120` or `120 (growing)`.
    pub(crate) fn backlog(&self) -> String {
        format!("{}{}", self.status.lag_messages, if self.status.lag_growing { " (growing)" } else { "" })
    }

    /// Formats the position, or the number of partitions if each has its own.
    pub(crate) fn position(&self) -> String {
        match self.status.partition_count {
            0 | 1 => self.subscription.position.to_string(),
            count => format!("in {count} partitions"),
        }
    }

    /// Writes one line for each field, and then tables of the partitions and the clients.
    pub(super) fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { subscription, status } = self;
        let (options, stall) = (subscription.options.clone().unwrap_or_default(), status.stall.as_ref());
        let recent = |count: u64| {
            or_dash(whole(status.dispatcher_age).map(|age| format!("{count} in the last {age}")))
        };
        let mut rows = vec![
            ("topic", subscription.topic.clone()),
            ("consumer", subscription.consumer.clone()),
            ("stall", stall.map_or("none", |stall| stall.reason().label()).to_owned()),
            ("cause", stall.map(|stall| stall.cause.clone()).unwrap_or_default()),
            ("next step", stall.map(|stall| stall.advice.clone()).unwrap_or_default()),
            ("dead letters blocked", status.dead_letters_blocked.clone()),
            ("last error", status.oldest_attempts.clone().unwrap_or_default().error),
            ("position", self.position()),
            ("outstanding", status.outstanding.to_string()),
            ("lag in messages", self.backlog()),
            ("lag in time", lag_time(status.lag_time)),
            ("oldest unacknowledged", or_dash((status.oldest_unacknowledged > 0).then(|| oldest(status)))),
            ("redeliveries", recent(status.redeliveries)),
            ("dead letters", recent(status.dead_letters)),
            ("clients", status.client_count.to_string()),
            ("dispatched in", cell(&status.dispatching_datacenter)),
            ("seeks", subscription.generation.to_string()),
            ("options", summarize_options(subscription)),
        ];
        rows.extend(subscription.owners());
        if !options.filter.is_empty() {
            rows.extend([("filter", options.filter), ("skipped by the filter", recent(status.filtered))]);
        }
        if subscription.filter_from > 0 {
            let place = if status.partition_count > 1 { " of partition 0" } else { "" };
            rows.push(("filter changed", format!("from message {}{place}", subscription.filter_from)));
        }
        if status.ttl_expired > 0 {
            rows.push(("past their TTL", recent(status.ttl_expired)));
        }
        for (name, value) in rows.iter().filter(|(_, value)| !value.is_empty()) {
            writeln!(out, "{name:<24}{}", output::escape(value))?;
        }
        if status.partition_count > 1 {
            let mut table = output::table(&["partition", "position", "lag", "lag time"], &[0, 1, 2, 3]);
            for (number, one) in status.partitions.iter().enumerate() {
                let (position, lag) = (one.position.to_string(), one.lag_messages.to_string());
                table.add_row([number.to_string(), position, lag, lag_time(one.lag_time)]);
            }
            output::append_table(out, &table)?;
        }
        write_clients(out, &status.clients)
    }
}

/// Formats the options as one line. It omits the filter, which `describe` prints on its own line.
pub(super) fn summarize_options(subscription: &Subscription) -> String {
    let options =
        SubscriptionOptions { filter: String::new(), ..subscription.options.clone().unwrap_or_default() };
    let mut text = options.summary(|time| humantime::format_duration(time).to_string());
    text.extend(options.webhook.iter().map(|webhook| format!(", webhook URL {}", webhook.url)));
    text.extend(options.labels.iter().map(|(name, value)| format!(", label {name}={value}")));
    output::escape(&text).into_owned()
}

fn oldest(status: &SubscriptionStatus) -> String {
    let id = output::message_id(status.oldest_partition, status.oldest_unacknowledged);
    let Some(MessageAttempts { attempts, nacks, client_id, held, .. }) = &status.oldest_attempts else {
        return id;
    };
    let client = match (client_id.as_str(), held) {
        ("", true) => ", held by a client without an ID".to_owned(),
        ("", false) => String::new(),
        (client_id, true) => format!(", held by {client_id}"),
        (client_id, false) => format!(", last delivered to {client_id}"),
    };
    let (attempts, nacks) =
        (output::count((*attempts).into(), "attempt"), output::count((*nacks).into(), "nack"));
    format!("{id} ({attempts}, {nacks}{client})")
}

fn write_clients(out: &mut dyn Write, clients: &[ConnectedClient]) -> io::Result<()> {
    let headings = [
        "client",
        "kind",
        "from",
        "dc",
        "shard",
        "state",
        "outstanding",
        "credit (messages/bytes)",
        "last activity",
        "last ack",
    ];
    let mut table = output::table(&headings, &[6, 7, 8, 9]);
    let ago = |time| or_dash(whole(time).map(|age| format!("{age} ago")));
    for client in clients {
        table.add_row([
            cell(&client.client_id),
            if client.credit.is_some() { "stream" } else { "polling" }.to_owned(),
            cell(format!("{} {}", client.principal, client.address).trim()),
            cell(&client.datacenter),
            or_dash(client.key_shard.map(|shard| format!("{}/{}", shard.index, shard.count))),
            client.state().label().to_owned(),
            client.outstanding.to_string(),
            or_dash(client.credit.map(|credit| format!("{}/{}", credit.messages, credit.bytes))),
            ago(client.since_last_activity),
            ago(client.since_last_ack),
        ]);
    }
    output::append_table(out, &table)
}

/// Formats a time without its fraction of a second.
fn whole(time: Option<prost_types::Duration>) -> Option<String> {
    time.map(|_| output::age(time_span(time).as_secs()))
}
