//! `trunkline consumer-groups describe`.

use std::io::{self, Write};

use serde::Serialize;
use trunkline_client::api::{self, Membership};

use super::Lag;
use crate::args::Connection;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, escape};

#[derive(Debug, Serialize)]
struct Detail {
    consumer_group: String,
    state: &'static str,
    generation: i32,
    protocol_type: String,
    protocol: String,
    coordinator_datacenter: String,
    members: Vec<Member>,
    offsets: Vec<Offset>,
}

#[derive(Debug, Serialize)]
struct Member {
    member_id: String,
    instance_id: Option<String>,
    client_id: String,
    client_host: String,
    /// `None` if the member is not a consumer, or has no assignment yet.
    assigned_partitions: Option<Vec<Partitions>>,
}

#[derive(Debug, Serialize)]
struct Partitions {
    topic: String,
    partitions: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct Offset {
    topic: String,
    partition: u32,
    offset: i64,
    metadata: String,
    #[serde(flatten)]
    lag: Lag,
}

impl Member {
    fn new(membership: &Membership, member: &api::Member) -> Self {
        let api::MemberProperties { instance_id, client_id, client_host, .. } =
            member.properties.clone().unwrap_or_default();
        let assigned_partitions = membership.assigned_partitions(member).map(|topics| {
            topics
                .into_iter()
                .map(|one| Partitions { topic: one.topic, partitions: one.partitions })
                .collect()
        });
        Self { member_id: member.member_id.clone(), instance_id, client_id, client_host, assigned_partitions }
    }

    fn cells(&self) -> [String; 5] {
        let topics = self.assigned_partitions.iter().flatten().map(|Partitions { topic, partitions }| {
            format!("{topic}:{}", Vec::from_iter(partitions.iter().map(u32::to_string)).join(","))
        });
        let (instance, assigned) =
            (self.instance_id.clone().unwrap_or_default(), Vec::from_iter(topics).join(" "));
        [&self.member_id, &instance, &self.client_id, &self.client_host, &assigned].map(|text| cell(text))
    }
}

pub(super) async fn describe(
    consumer_group: String,
    connection: &Connection,
    context: &mut Context,
) -> Result<(), Failure> {
    let client = context.client(connection)?;
    let found = client.consumer_group(&consumer_group).await?;
    let offsets = client.offsets_with_lag(&consumer_group).await?.into_iter().map(|(one, lag)| Offset {
        topic: one.topic,
        partition: one.partition,
        offset: one.offset,
        metadata: one.metadata,
        lag: Lag::new(&lag),
    });
    let membership = found.membership.unwrap_or_default();
    let members = membership.members.iter().map(|member| Member::new(&membership, member)).collect();
    let detail = Detail {
        consumer_group,
        state: membership.state().label(),
        generation: membership.generation,
        protocol_type: membership.protocol_type,
        protocol: membership.protocol,
        coordinator_datacenter: found.coordinator_datacenter,
        members,
        offsets: offsets.collect(),
    };
    Ok(context.out.print(&detail, write_text)?)
}

fn write_text(detail: &Detail, out: &mut dyn Write) -> io::Result<()> {
    for (name, value) in [
        ("consumer group", cell(&detail.consumer_group)),
        ("state", detail.state.to_owned()),
        ("group generation", detail.generation.to_string()),
        ("protocol type", cell(&detail.protocol_type)),
        ("protocol", cell(&detail.protocol)),
        ("coordinated in", cell(&detail.coordinator_datacenter)),
    ] {
        writeln!(out, "{name:<18}{value}")?;
    }
    if !detail.members.is_empty() {
        let mut table = output::table(&["member", "instance", "client", "from", "partitions"], &[]);
        for member in &detail.members {
            table.add_row(member.cells().to_vec());
        }
        writeln!(out)?;
        output::write_table(out, &table)?;
    }
    if !detail.offsets.is_empty() {
        let mut table = output::table(&["topic", "partition", "offset", "lag", "lag time"], &[1, 2, 3, 4]);
        for Offset { topic, partition, offset, lag, .. } in &detail.offsets {
            let [messages, time] = lag.cells();
            table.add_row(vec![topic.clone(), partition.to_string(), offset.to_string(), messages, time]);
        }
        writeln!(out)?;
        output::write_table(out, &table)?;
    }
    Ok(())
}

/// Escapes a text that a client has chosen, and shows an empty one as a dash.
fn cell(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { escape(text).into_owned() }
}
