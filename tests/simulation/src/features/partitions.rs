//! Checks G18, and I3 to I6 and I11 in each partition.
//!
//! A topic grows from 1 to 3 and then 5 partitions while it is in use, and is deleted at the end. In one of three runs, its
//! messages expire after a few seconds, so that each partition is trimmed at its own IDs. [`producers`] and [`workers`] have
//! their own checks. The others are:
//!
//! - `GetTopic` shows only numbers of partitions that were requested.
//! - A seek moves all partitions, or only the one that it names.
//! - The deletion removes the messages of all partitions from the disks.

mod producers;
mod workers;

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trunkline_api::Status;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{self, SubscriptionOptions, TopicOptions, topic_service};
use trunkline_testkit::Client;
use trunkline_types::invariants::{EVENTUAL_ORDERING, NO_SKIPPED_MESSAGES};

use self::producers::{COUNTS, Producers, TOPIC};
use self::workers::Workers;
use super::clients::{Clients, PAUSE, describe};
use crate::calls::{CALL_TIMEOUT, Subscription};
use crate::check::PARTITIONS_ARE_CONSISTENT;
use crate::oracle::Feature;
use crate::plan::index;

/// A subscription without clients, which only seeks move.
const SOUGHT: Subscription<'_> = Subscription { topic: TOPIC, consumer: "sought" };
const SHORT_RETENTION: Duration = Duration::from_secs(6);
/// The mean time before each growth.
const GROWTH_INTERVAL: Duration = Duration::from_secs(14);
const SEEK_INTERVAL: Duration = Duration::from_secs(8);
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Partitions {
    clients: Clients,
    /// Whether the topic has the [`SHORT_RETENTION`].
    expires: bool,
    producers: Producers,
    workers: Workers,
}

impl Partitions {
    pub(super) async fn start(clients: &Clients) -> Self {
        let clients = clients.fork("partitions");
        let expires = clients.random.one_in(3);
        let retention_age = if expires { SHORT_RETENTION.try_into().ok() } else { None };
        let options = Some(TopicOptions { retention_age, ..TopicOptions::default() });
        let create = v1::CreateTopicRequest { topic: TOPIC.to_owned(), options };
        let client = &clients.all()[0];
        client.call(topic_service::CREATE_TOPIC, &create).await.expect("there are no faults");
        SOUGHT.create(client, SubscriptionOptions::default()).await.expect("there are no faults");
        let workers = Workers::subscribe(&clients, expires).await;
        Self { producers: Producers::new(&clients), clients, expires, workers }
    }

    pub(super) async fn run(&self) {
        let load = async {
            tokio::join!(
                biased;
                self.grow(),
                self.seek_repeatedly(),
                self.producers.run(),
                self.workers.run(&self.producers),
            )
        };
        tokio::select! { biased; () = Box::pin(self.check()) => {}, _ = Box::pin(load) => {} }
        self.delete().await;
    }

    fn report(&self, description: String) {
        self.clients.report(PARTITIONS_ARE_CONSISTENT, description);
    }

    async fn grow(&self) {
        for &partitions in &COUNTS[1..] {
            self.clients.pause(GROWTH_INTERVAL).await;
            let options = Some(TopicOptions { partitions, ..TopicOptions::default() });
            let mut update =
                v1::UpdateTopicRequest { topic: TOPIC.to_owned(), options, ..Default::default() };
            update.update_mask.get_or_insert_default().paths.push("partitions".to_owned());
            while self.clients.call(topic_service::UPDATE_TOPIC, &update).await.is_err() {
                sleep(PAUSE).await;
            }
        }
    }

    async fn seek_repeatedly(&self) {
        loop {
            self.clients.pause(SEEK_INTERVAL).await;
            // The next round repeats whatever has failed.
            let _ = self.check_count(self.clients.any()).await;
            let _ = self.check_seeks(self.clients.any()).await;
        }
    }

    async fn check_count(&self, client: &Client) -> Result<(), Status> {
        let request = v1::GetTopicRequest { topic: TOPIC.to_owned() };
        let found = client.call_with_timeout(CALL_TIMEOUT, topic_service::GET_TOPIC, &request).await?;
        let count = found.topic.unwrap_or_default().partition_count().get();
        if !COUNTS.contains(&count) || found.partitions.len() != count as usize {
            self.report(format!("GetTopic shows {count} partitions, and lists {}", found.partitions.len()));
        }
        Ok(())
    }

    /// Moves all partitions to their ends, and then one of them to its earliest message.
    async fn check_seeks(&self, client: &Client) -> Result<(), Status> {
        let last_ids = self.clients.last_ids(TOPIC).await?;
        let (rewound, _) = last_ids[index(&self.clients.random, last_ids.len())];
        let first = SOUGHT.seek(client, None, At::Latest(v1::Latest {})).await?.generation;
        let second = SOUGHT.seek(client, Some(rewound), At::Earliest(v1::Earliest {})).await?.generation;
        let (generation, positions) = SOUGHT.positions(client).await?;
        let first_id = self.clients.partition_range(TOPIC, rewound).await?.first_id;
        // A seek that had timed out can take effect at any time.
        if (second, generation) != (first + 1, second) {
            return Ok(());
        }
        self.clients.cover(Feature::PartitionSeek, last_ids.len() > 1);
        for ((partition, last_id), position) in last_ids.into_iter().zip(positions) {
            if partition == rewound && position >= first_id {
                self.report(format!("after a seek to ID {first_id}, partition {partition} is at {position}"));
            } else if partition != rewound && position < last_id {
                self.report(format!(
                    "after a seek past ID {last_id}, partition {partition} is at {position}"
                ));
            }
        }
        Ok(())
    }

    async fn check(&self) {
        let has_grown = async || -> Result<Vec<String>, Status> {
            let count = self.clients.range(TOPIC).await?.topic.unwrap_or_default().partition_count().get();
            let is_final = COUNTS.last() == Some(&count);
            Ok(Vec::from_iter((!is_final).then(|| format!("the topic still has {count} partitions"))))
        };
        self.clients.settle(PARTITIONS_ARE_CONSISTENT, has_grown).await;
        if !self.expires {
            self.clients.settle(EVENTUAL_ORDERING, async || self.producers.check_ids().await).await;
            self.producers.check_consecutive_ids();
        }
        self.clients.settle(NO_SKIPPED_MESSAGES, async || self.workers.check_committed().await).await;
        self.workers.check_key_order();
    }

    async fn delete(&self) {
        let request = v1::DeleteTopicRequest { topic: TOPIC.to_owned(), if_drained: false };
        if let Err(error) = self.clients.call(topic_service::DELETE_TOPIC, &request).await {
            return self.report(describe(&error));
        }
        let until = Instant::now() + PURGE_TIMEOUT;
        loop {
            // A scan of all disks is expensive.
            sleep(8 * PAUSE).await;
            let left = self.producers.ids_on_disk().await;
            let Some(first) = left.first() else { return };
            if Instant::now() >= until {
                let count = left.len();
                return self
                    .report(format!("{count} messages of the deleted topic are on disk, such as {first}"));
            }
        }
    }
}
