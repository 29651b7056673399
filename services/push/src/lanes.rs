//! Keeps a producer's messages in order when it switches between small and large payloads.
//!
//! Large messages use separate logs (lane 1), and there is no order between lanes. A sender that changes
//! lanes therefore waits at a *barrier* until all its earlier messages have an ID (I8). A PushStream tracks
//! its own last lane. This module tracks the producers that have sent large messages.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use trunkline_types::limits::LARGE_PRODUCERS_MAX;
use trunkline_types::{Bucket, Lane, ProducerId, TopicId};
use trunkline_wire::Status;
use trunkline_wire::internal::Barrier;
use trunkline_wire::v1::AckLevel;

use crate::admission::Permit;
use crate::coordinator::Coordinator;
use crate::error;
use crate::handle::{EncodedRecord, Server};
use crate::link::AppendBatch;
use crate::progress::{AppendOutcome, AppendStreamId};
use crate::push::OUTCOMES_MAX;

type ProducerKey = (TopicId, ProducerId);

/// The producers whose last large message may not have an ID yet.
#[derive(Debug, Default)]
pub(crate) struct LargeProducers(Mutex<ProducerTable>);

#[derive(Debug, Default)]
struct ProducerTable {
    /// For each producer, the coordinator and the serial number of its last large message.
    producers: BTreeMap<ProducerKey, (AppendStreamId, u64)>,
    /// The last serial number that was assigned.
    serial: u64,
}

impl LargeProducers {
    fn with<T>(&self, f: impl FnOnce(&mut ProducerTable) -> T) -> T {
        f(&mut self.0.lock().expect("the lock is not poisoned"))
    }

    /// Records that a producer sends a large message. If the table is over its limit, returns the oldest
    /// entry, which the caller must settle.
    fn record_large(
        &self,
        key: ProducerKey,
        writer: AppendStreamId,
    ) -> Option<(ProducerKey, (AppendStreamId, u64))> {
        self.with(|table| {
            table.serial += 1;
            table.producers.insert(key, (writer, table.serial));
            let is_full = table.producers.len() > LARGE_PRODUCERS_MAX;
            let oldest = table.producers.iter().min_by_key(|(_, (_, serial))| *serial).filter(|_| is_full);
            oldest.map(|(&key, &sent)| (key, sent))
        })
    }

    /// Returns the entry of the first producer in `records` whose large message may not have an ID yet.
    fn find_pending(
        &self,
        topic: TopicId,
        records: &[EncodedRecord],
    ) -> Option<(ProducerKey, (AppendStreamId, u64))> {
        self.with(|table| {
            if table.producers.is_empty() {
                return None;
            }
            let producers = records.iter().filter_map(|record| record.producer_seq);
            let mut sent = producers.filter_map(|producer_seq| {
                let key = (topic, producer_seq.producer);
                table.producers.get(&key).map(|&sent| (key, sent))
            });
            sent.next()
        })
    }

    /// Removes a producer's entry, unless the producer has sent another large message since `serial`.
    fn remove(&self, key: ProducerKey, serial: u64) {
        self.with(|table| {
            if table.producers.get(&key).is_some_and(|(_, last)| *last == serial) {
                table.producers.remove(&key);
            }
        });
    }
}

/// Returns a barrier that covers every record accepted into `lane` of `bucket`.
pub(crate) fn lane_barrier(bucket: Bucket, lane: Lane) -> Barrier {
    Barrier { bucket: bucket.0.into(), lane: lane.0.into(), ..Barrier::default() }
}

/// Returns a barrier that covers one producer's records in `lane`.
fn producer_barrier((topic, producer): ProducerKey, lane: Lane) -> Barrier {
    let (topic_id, producer_id) = (topic.0, producer.0.to_vec().into());
    Barrier { topic_id, producer_id, ..lane_barrier(topic.bucket(), lane) }
}

impl Server {
    /// Waits until all messages that the producers of `records` sent in the other lane have an ID.
    ///
    /// # Errors
    /// Fails if a barrier fails or times out. None of `records` was stored.
    pub(crate) async fn await_lane_switch(
        &self,
        lane: Lane,
        coordinator: &Coordinator,
        topic: TopicId,
        records: &[EncodedRecord],
        permit: &Arc<Permit>,
        deadline: Instant,
    ) -> Result<(), Status> {
        if lane == Lane::SMALL {
            while let Some((key, sent)) = self.lanes.find_pending(topic, records) {
                self.settle(coordinator, key, sent, permit, deadline).await?;
            }
            return Ok(());
        }
        for producer_seq in records.iter().filter_map(|record| record.producer_seq) {
            let key = (topic, producer_seq.producer);
            self.await_barrier(coordinator, producer_barrier(key, Lane::SMALL), permit, deadline).await?;
            if let Some((oldest, sent)) = self.lanes.record_large(key, coordinator.writer) {
                let coordinator = self.coordinators.for_bucket(oldest.0.bucket(), deadline).await?;
                self.settle(&coordinator, oldest, sent, permit, deadline).await?;
            }
        }
        Ok(())
    }

    /// Waits until a producer's last large message has an ID, and removes its entry. Does not wait if the
    /// coordinator has changed, because order is not guaranteed across coordinators.
    async fn settle(
        &self,
        coordinator: &Coordinator,
        key: ProducerKey,
        (writer, serial): (AppendStreamId, u64),
        permit: &Arc<Permit>,
        deadline: Instant,
    ) -> Result<(), Status> {
        if (writer.node, writer.incarnation) == (coordinator.writer.node, coordinator.writer.incarnation) {
            self.await_barrier(coordinator, producer_barrier(key, Lane::LARGE), permit, deadline).await?;
        }
        self.lanes.remove(key, serial);
        Ok(())
    }

    /// Waits until the coordinator reports that all records covered by `barrier` are ordered.
    ///
    /// # Errors
    /// Fails if the coordinator rejects the barrier, is lost, or does not respond in time. The error is
    /// marked "not stored", because the records behind the barrier were not sent.
    pub(crate) async fn await_barrier(
        &self,
        coordinator: &Coordinator,
        barrier: Barrier,
        permit: &Arc<Permit>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (reply, mut updates) = mpsc::channel(OUTCOMES_MAX);
        let batch = AppendBatch {
            records: Vec::new(),
            barrier: Some(barrier),
            level: AckLevel::Ordered,
            deadline,
            reply,
            permit: permit.clone(),
            writer: coordinator.writer,
            span: None,
        };
        let waiting = async {
            coordinator.link.append(batch).await;
            loop {
                match updates.recv().await.map(|update| update.outcome) {
                    Some(AppendOutcome::Ordered(_) | AppendOutcome::Duplicate(_)) => return Ok(()),
                    Some(AppendOutcome::Rejected(status)) => {
                        return Err(error::before_storing(&status));
                    }
                    Some(AppendOutcome::Lost) | None => return Err(error::rejected_to_keep_order()),
                    Some(_) => {}
                }
            }
        };
        let result = timeout_at(deadline, waiting).await;
        result.unwrap_or_else(|_| Err(error::timed_out_before_send("ordering the earlier messages")))
    }
}
