//! The status of a subscription, as `trunkline lag` and `trunkline subscriptions describe` print it.

use std::io::{self, Write};

use serde::Serialize;
use trunkline_client::api::{ConnectedClient, PartitionStatus, Subscription, SubscriptionStatus};

use super::line::Line;
use crate::output::{self, seconds};

/// The JSON form of a subscription with its progress.
#[derive(Debug, Serialize)]
pub(crate) struct Detail {
    #[serde(flatten)]
    pub(crate) subscription: Line,
    generation: u64,
    pub(crate) outstanding: u64,
    pub(crate) lag_messages: u64,
    /// The lag by commit time. `None` if the server could not determine it.
    pub(crate) lag_seconds: Option<f64>,
    lag_growing: bool,
    #[serde(skip_serializing_if = "output::is_first")]
    oldest_partition: u32,
    oldest_unacknowledged: Option<u64>,
    pub(crate) dispatching_datacenter: Option<String>,
    pub(crate) stall: Option<Stall>,
    pub(crate) client_count: u32,
    redeliveries: u64,
    dead_letters: u64,
    filtered: u64,
    ttl_expired: u64,
    /// The cause and the next step, if the access policy forbids the subscription's dead letters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead_letters_blocked: Option<String>,
    /// The period that the counts from `redeliveries` to `ttl_expired` cover. `None` without a dispatcher.
    dispatcher_age_seconds: Option<f64>,
    oldest_attempts: Option<Attempts>,
    /// Only `describe` receives the clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    clients: Option<Vec<ClientDetail>>,
    /// Only `describe` receives them, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partitions: Vec<PartitionDetail>,
}

#[derive(Debug, Serialize)]
struct PartitionDetail {
    position: u64,
    lag_messages: u64,
    lag_seconds: Option<f64>,
}

impl From<PartitionStatus> for PartitionDetail {
    fn from(PartitionStatus { position, lag_messages, lag_time }: PartitionStatus) -> Self {
        Self { position, lag_messages, lag_seconds: seconds(lag_time) }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Stall {
    pub(crate) reason: &'static str,
    cause: String,
    advice: String,
}

#[derive(Debug, Serialize)]
struct Attempts {
    attempts: u32,
    nacks: u32,
    client_id: String,
    held: bool,
    /// The latest error text of a nack. Only `describe` receives it.
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct ClientDetail {
    client_id: String,
    /// `stream` or `polling`.
    kind: &'static str,
    principal: String,
    address: String,
    datacenter: String,
    /// `INDEX/COUNT`.
    key_shard: Option<String>,
    state: &'static str,
    outstanding: u64,
    credit_messages: Option<u64>,
    credit_bytes: Option<u64>,
    seconds_since_activity: Option<f64>,
    seconds_since_ack: Option<f64>,
}

impl From<ConnectedClient> for ClientDetail {
    fn from(client: ConnectedClient) -> Self {
        Self {
            state: client.state().label(),
            client_id: client.client_id,
            kind: if client.credit.is_some() { "stream" } else { "polling" },
            principal: client.principal,
            address: client.address,
            datacenter: client.datacenter,
            key_shard: client.key_shard.map(|shard| format!("{}/{}", shard.index, shard.count)),
            outstanding: client.outstanding,
            credit_messages: client.credit.map(|credit| credit.messages),
            credit_bytes: client.credit.map(|credit| credit.bytes),
            seconds_since_activity: seconds(client.since_last_activity),
            seconds_since_ack: seconds(client.since_last_ack),
        }
    }
}

impl Detail {
    /// Converts one entry of a listing, which has no clients.
    pub(crate) fn new(subscription: Subscription, status: SubscriptionStatus) -> Self {
        let partition_count = Some(status.partition_count).filter(|count| *count > 1);
        let partitions = status.partitions.into_iter().filter(|_| partition_count.is_some());
        Self {
            generation: subscription.generation,
            subscription: Line { partition_count, ..Line::new(subscription) },
            outstanding: status.outstanding,
            lag_messages: status.lag_messages,
            lag_seconds: seconds(status.lag_time),
            lag_growing: status.lag_growing,
            oldest_partition: status.oldest_partition,
            oldest_unacknowledged: Some(status.oldest_unacknowledged).filter(|&id| id > 0),
            dispatching_datacenter: Some(status.dispatching_datacenter).filter(|name| !name.is_empty()),
            stall: status.stall.map(|stall| Stall {
                reason: stall.reason().label(),
                cause: stall.cause,
                advice: stall.advice,
            }),
            client_count: status.client_count,
            redeliveries: status.redeliveries,
            dead_letters: status.dead_letters,
            filtered: status.filtered,
            ttl_expired: status.ttl_expired,
            dead_letters_blocked: Some(status.dead_letters_blocked).filter(|text| !text.is_empty()),
            dispatcher_age_seconds: seconds(status.dispatcher_age),
            oldest_attempts: status.oldest_attempts.map(|oldest| Attempts {
                attempts: oldest.attempts,
                nacks: oldest.nacks,
                client_id: oldest.client_id,
                held: oldest.held,
                error: Some(oldest.error).filter(|text| !text.is_empty()),
            }),
            clients: None,
            partitions: partitions.map(PartitionDetail::from).collect(),
        }
    }

    pub(super) fn with_clients(subscription: Subscription, mut status: SubscriptionStatus) -> Self {
        let clients = status.clients.drain(..).map(ClientDetail::from).collect();
        Self { clients: Some(clients), ..Self::new(subscription, status) }
    }

    /// Formats the lag in messages, such as `120` or `120 (growing)`.
    pub(crate) fn backlog(&self) -> String {
        format!("{}{}", self.lag_messages, if self.lag_growing { " (growing)" } else { "" })
    }

    /// Formats the lag in seconds, with millisecond precision.
    pub(crate) fn lag(&self) -> String {
        output::lag_time(self.lag_seconds)
    }

    /// Formats the position, or the number of partitions if each has its own.
    pub(crate) fn position(&self) -> String {
        match self.subscription.partition_count {
            Some(count) => format!("in {count} partitions"),
            None => self.subscription.position.to_string(),
        }
    }

    /// Writes one line for each field, and then tables of the partitions and the clients.
    pub(super) fn write_text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Line { topic, consumer, options, filter_from, .. } = &self.subscription;
        let mut rows = vec![("topic", topic.clone()), ("consumer", consumer.clone())];
        match &self.stall {
            Some(Stall { reason, cause, advice }) => {
                rows.extend([
                    ("stall", (*reason).to_owned()),
                    ("cause", cause.clone()),
                    ("next step", advice.clone()),
                ]);
            }
            None => rows.push(("stall", "none".to_owned())),
        }
        rows.extend(self.dead_letters_blocked.clone().map(|text| ("dead letters blocked", text)));
        let error = self.oldest_attempts.as_ref().and_then(|oldest| oldest.error.clone());
        rows.extend(error.map(|text| ("last error", text)));
        let recent = |count: u64| {
            or_dash(
                self.dispatcher_age_seconds.map(|seconds| format!("{count} in the last {}", whole(seconds))),
            )
        };
        rows.extend([
            ("position", self.position()),
            ("outstanding", self.outstanding.to_string()),
            ("lag in messages", self.backlog()),
            ("lag in time", self.lag()),
            ("oldest unacknowledged", or_dash(self.oldest())),
            ("redeliveries", recent(self.redeliveries)),
            ("dead letters", recent(self.dead_letters)),
            ("clients", self.client_count.to_string()),
            ("dispatched in", or_dash(self.dispatching_datacenter.clone())),
            ("seeks", self.generation.to_string()),
            ("options", options.to_string()),
        ]);
        rows.extend(self.subscription.owners.iter().cloned());
        if let Some(filter) = options.filter() {
            rows.extend([("filter", filter.to_owned()), ("skipped by the filter", recent(self.filtered))]);
        }
        let place = if self.subscription.partition_count.is_some() { " of partition 0" } else { "" };
        rows.extend(filter_from.map(|id| ("filter changed", format!("from message {id}{place}"))));
        if self.ttl_expired > 0 {
            rows.push(("past their TTL", recent(self.ttl_expired)));
        }
        for (name, value) in rows {
            writeln!(out, "{name:<24}{}", output::escape(&value))?;
        }
        if !self.partitions.is_empty() {
            write_partitions(out, &self.partitions)?;
        }
        match self.clients.as_deref() {
            None | Some([]) => Ok(()),
            Some(clients) => write_clients(out, clients),
        }
    }

    fn oldest(&self) -> Option<String> {
        let id = output::message_id(self.oldest_partition, self.oldest_unacknowledged?);
        let Some(Attempts { attempts, nacks, client_id, held, .. }) = &self.oldest_attempts else {
            return Some(id);
        };
        let client = match (client_id.as_str(), held) {
            ("", true) => ", held by a client without an ID".to_owned(),
            ("", false) => String::new(),
            (client_id, true) => format!(", held by {client_id}"),
            (client_id, false) => format!(", last delivered to {client_id}"),
        };
        let (attempts, nacks) =
            (output::count((*attempts).into(), "attempt"), output::count((*nacks).into(), "nack"));
        Some(format!("{id} ({attempts}, {nacks}{client})"))
    }
}

fn write_partitions(out: &mut dyn Write, partitions: &[PartitionDetail]) -> io::Result<()> {
    let mut table = output::table(&["partition", "position", "lag", "lag time"], &[0, 1, 2, 3]);
    for (number, PartitionDetail { position, lag_messages, lag_seconds }) in partitions.iter().enumerate() {
        table.add_row([
            number.to_string(),
            position.to_string(),
            lag_messages.to_string(),
            output::lag_time(*lag_seconds),
        ]);
    }
    writeln!(out)?;
    output::write_table(out, &table)
}

fn write_clients(out: &mut dyn Write, clients: &[ClientDetail]) -> io::Result<()> {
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
    for client in clients {
        let ago = |seconds: Option<f64>| or_dash(seconds.map(|seconds| format!("{} ago", whole(seconds))));
        let text = |text: &str| or_dash((!text.is_empty()).then(|| output::escape(text).into_owned()));
        let credit = client.credit_messages.zip(client.credit_bytes);
        table.add_row([
            text(&client.client_id),
            client.kind.to_owned(),
            text(format!("{} {}", client.principal, client.address).trim()),
            text(&client.datacenter),
            or_dash(client.key_shard.clone()),
            client.state.to_owned(),
            client.outstanding.to_string(),
            or_dash(credit.map(|(messages, bytes)| format!("{messages}/{bytes}"))),
            ago(client.seconds_since_activity),
            ago(client.seconds_since_ack),
        ]);
    }
    writeln!(out)?;
    output::write_table(out, &table)
}

/// Formats a time without its fraction of a second.
fn whole(seconds: f64) -> String {
    output::age(std::time::Duration::try_from_secs_f64(seconds).unwrap_or_default().as_secs())
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}
