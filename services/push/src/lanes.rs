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

use crate::admission::Room;
use crate::coordinator::Coordinator;
use crate::error;
use crate::handle::{Encoded, Server};
use crate::link::Batch;
use crate::progress::{Outcome, Writer};
use crate::push::OUTCOMES_MAX;

type Of = (TopicId, ProducerId);

/// The producers whose last large message may not have an ID yet.
#[derive(Debug, Default)]
pub(crate) struct Lanes(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    /// For each producer, the coordinator and the serial number of its last large message.
    producers: BTreeMap<Of, (Writer, u64)>,
    /// The last serial number that was assigned.
    count: u64,
}

impl Lanes {
    fn with<T>(&self, what: impl FnOnce(&mut Known) -> T) -> T {
        what(&mut self.0.lock().expect("the lock is not poisoned"))
    }

    /// Records that a producer sends a large message. If the table is over its limit, returns the oldest
    /// entry, which the caller must settle.
    fn went_large(&self, of: Of, writer: Writer) -> Option<(Of, (Writer, u64))> {
        self.with(|known| {
            known.count += 1;
            known.producers.insert(of, (writer, known.count));
            let is_full = known.producers.len() > LARGE_PRODUCERS_MAX;
            let oldest = known.producers.iter().min_by_key(|(_, (_, count))| *count).filter(|_| is_full);
            oldest.map(|(&of, &sent)| (of, sent))
        })
    }

    /// Returns the entry of the first producer in `records` whose large message may not have an ID yet.
    fn before(&self, topic: TopicId, records: &[Encoded]) -> Option<(Of, (Writer, u64))> {
        self.with(|known| {
            if known.producers.is_empty() {
                return None;
            }
            let producers = records.iter().filter_map(|record| record.produced);
            let mut sent = producers.filter_map(|produced| {
                let of = (topic, produced.producer);
                known.producers.get(&of).map(|&sent| (of, sent))
            });
            sent.next()
        })
    }

    /// Removes a producer's entry, unless the producer has sent another large message since `serial`.
    fn settled(&self, of: Of, count: u64) {
        self.with(|known| {
            if known.producers.get(&of).is_some_and(|(_, last)| *last == count) {
                known.producers.remove(&of);
            }
        });
    }
}

/// Returns a barrier that covers every record accepted into `lane` of `bucket`.
pub(crate) fn all_of(bucket: Bucket, lane: Lane) -> Barrier {
    Barrier { bucket: bucket.0.into(), lane: lane.0.into(), ..Barrier::default() }
}

/// Returns a barrier that covers one producer's records in `lane`.
fn of_producer((topic, producer): Of, lane: Lane) -> Barrier {
    let (topic_id, producer_id) = (topic.0, producer.0.to_vec().into());
    Barrier { topic_id, producer_id, ..all_of(topic.bucket(), lane) }
}

impl Server {
    /// Waits until all messages that the producers of `records` sent in the other lane have an ID.
    ///
    /// # Errors
    /// Fails if a barrier fails or times out. None of `records` was stored.
    pub(crate) async fn in_lane(
        &self,
        lane: Lane,
        to: &Coordinator,
        topic: TopicId,
        records: &[Encoded],
        room: &Arc<Room>,
        until: Instant,
    ) -> Result<(), Status> {
        if lane == Lane::SMALL {
            while let Some((of, sent)) = self.lanes.before(topic, records) {
                self.settle(to, of, sent, room, until).await?;
            }
            return Ok(());
        }
        for produced in records.iter().filter_map(|record| record.produced) {
            let of = (topic, produced.producer);
            self.ordered(to, of_producer(of, Lane::SMALL), room, until).await?;
            if let Some((oldest, sent)) = self.lanes.went_large(of, to.writer) {
                let to = self.coordinators.of(oldest.0.bucket(), until).await?;
                self.settle(&to, oldest, sent, room, until).await?;
            }
        }
        Ok(())
    }

    /// Waits until a producer's last large message has an ID, and removes its entry. Does not wait if the
    /// coordinator has changed, because order is not guaranteed across coordinators.
    async fn settle(
        &self,
        to: &Coordinator,
        of: Of,
        (writer, count): (Writer, u64),
        room: &Arc<Room>,
        until: Instant,
    ) -> Result<(), Status> {
        if (writer.node, writer.boot) == (to.writer.node, to.writer.boot) {
            self.ordered(to, of_producer(of, Lane::LARGE), room, until).await?;
        }
        self.lanes.settled(of, count);
        Ok(())
    }

    /// Waits until the coordinator reports that all records covered by `barrier` are ordered.
    ///
    /// # Errors
    /// Fails if the coordinator rejects the barrier, is lost, or does not respond in time. The error is
    /// marked "not stored", because the records behind the barrier were not sent.
    pub(crate) async fn ordered(
        &self,
        to: &Coordinator,
        barrier: Barrier,
        room: &Arc<Room>,
        until: Instant,
    ) -> Result<(), Status> {
        let (reply, mut told) = mpsc::channel(OUTCOMES_MAX);
        let batch = Batch {
            records: Vec::new(),
            barrier: Some(barrier),
            level: AckLevel::Ordered,
            until,
            reply,
            room: room.clone(),
            writer: to.writer,
            span: None,
        };
        let asking = async {
            to.link.append(batch).await;
            loop {
                match told.recv().await.map(|told| told.outcome) {
                    Some(Outcome::Ordered(_) | Outcome::Duplicate(_)) => return Ok(()),
                    Some(Outcome::Refused(why) | Outcome::Failed(why)) => {
                        return Err(error::before_storing(&why));
                    }
                    Some(Outcome::Lost) | None => return Err(error::refused_in_order()),
                    Some(_) => {}
                }
            }
        };
        let asked = timeout_at(until, asking).await;
        asked.unwrap_or_else(|_| Err(error::no_time_left("ordering the earlier messages")))
    }
}
