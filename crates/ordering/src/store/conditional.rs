//! Tracks the conditional pushes that this store has appended, until they get IDs or are discarded (I13).
//!
//! In a compacted topic, a key's message with the highest ID wins. A push that was stranded in a failed datacenter must
//! therefore not get its ID after a newer push through another store. To prevent that, the store writes `seen_below` into
//! each batch: the partition's next ID, as far as the store knows. The ordering group discards the batch if another origin
//! log has got that ID or a higher one. That is a *write conflict*, after which the push server may send the batch again.
//!
//! A client stream's batches must keep their order, so none may get IDs after an earlier one was discarded. Two rules
//! ensure that:
//! - A partition's batches in flight share one `seen_below`. A conflict that discards one also discards all later ones.
//! - When the value must change, for example because another log has got an ID, the store *stops* each stream that has a
//!   batch in flight with the old value: it rejects the stream's further batches.
//!
//! Transactional batches are tracked too, because the group discards them in the same way once their transaction has ended. So are
//! the batches with an [`Expiry`], which it discards if they were stranded (I13).

use std::collections::BTreeMap;

use trunkline_types::{Bucket, MessageId, NodeId, Sequence, TopicId};

use super::catalog::Catalog;
use super::log::LogNo;
use super::topic::TopicIndex;
use crate::group::{Expiry, Generation, OrderedRun, Run};

/// The consequences of a step of [`ConditionalAppends`]. `P` identifies a push, and `S` a client stream.
#[derive(Debug, PartialEq, Eq)]
pub struct ConflictResults<P, S> {
    /// The streams whose further batches must be rejected, before any conflict is sent. One can occur several times.
    pub stopped: Vec<S>,
    /// The discarded pushes, each with the store whose origin log has the partition's latest message, if that is known.
    pub conflicts: BTreeMap<P, Option<NodeId>>,
}

#[derive(Debug)]
struct ConditionalBatch<P, S> {
    push: P,
    /// `None` if the batch has no stream, or if that has been stopped.
    stream: Option<S>,
    runs: Vec<Run>,
}

impl<P, S> ConditionalBatch<P, S> {
    fn generation(&self) -> Option<Generation> {
        Expiry::of(&self.runs[0])?.generation()
    }
}

#[derive(Debug)]
struct ConditionalPartition<P, S> {
    /// The log and the `seen_below` of the next batch, unless the value must change.
    current: Option<(LogNo, MessageId)>,
    /// The unsequenced batches, by their log and last sequence. It is never empty between two calls.
    batches: BTreeMap<(LogNo, Sequence), ConditionalBatch<P, S>>,
}

impl<P, S> ConditionalPartition<P, S> {
    fn end_value(&mut self, stopped: &mut Vec<S>) {
        if self.current.take().is_some() {
            stopped.extend(self.batches.values_mut().filter_map(|batch| batch.stream.take()));
        }
    }
}

/// The conditional batches that a store has appended, and that the ordering group has not sequenced yet. `P` identifies a push,
/// and `S` a client stream.
#[derive(Debug)]
pub struct ConditionalAppends<P, S> {
    partitions: BTreeMap<TopicId, ConditionalPartition<P, S>>,
    runs: usize,
    /// The generation of the next streamed batch with an expiry, for each bucket in which it is not the first.
    generations: BTreeMap<Bucket, Generation>,
}

impl<P, S> Default for ConditionalAppends<P, S> {
    fn default() -> Self {
        Self { partitions: BTreeMap::new(), runs: 0, generations: BTreeMap::new() }
    }
}

impl<P: Ord, S> ConditionalAppends<P, S> {
    /// Returns the number of runs in the tracked batches, to which the memory is proportional.
    pub fn run_count(&self) -> usize {
        self.runs
    }

    /// Returns the `seen_below` for the next batch of `topic` in `log`, and the streams that must stop before it is appended.
    pub fn prepare(&mut self, catalog: &Catalog, topic: TopicId, log: LogNo) -> (MessageId, Vec<S>) {
        let mut stopped = Vec::new();
        if let Some(partition) = self.partitions.get_mut(&topic) {
            match partition.current {
                Some((current, seen_below)) if current == log => return (seen_below, stopped),
                _ => partition.end_value(&mut stopped),
            }
        }
        (next_id(catalog, topic), stopped)
    }

    /// Returns the expiry of the next batch of `topic`, which is late from the commit time `expires_ms` on. `now_ms` is this
    /// store's wall clock.
    pub fn expiry(
        &self,
        catalog: &Catalog,
        topic: TopicId,
        expires_ms: u64,
        now_ms: u64,
        is_streamed: bool,
    ) -> Expiry {
        // A batch that arrives late may have waited in a socket, while this store has learned of the later write.
        let seen_below = if now_ms < expires_ms { next_id(catalog, topic) } else { MessageId(0) };
        Expiry::new(expires_ms, seen_below, is_streamed.then(|| self.generation(topic.bucket())))
    }

    fn generation(&self, bucket: Bucket) -> Generation {
        self.generations.get(&bucket).copied().unwrap_or(Generation::FIRST)
    }

    /// Ends `generation` unless it has ended already. Stops the streams with batches in it, because the group discards those.
    fn end_generation(&mut self, bucket: Bucket, generation: Generation, stopped: &mut Vec<S>) {
        if generation != self.generation(bucket) {
            return;
        }
        self.generations.insert(bucket, generation.next());
        for (_, partition) in self.partitions.iter_mut().filter(|(topic, _)| topic.bucket() == bucket) {
            let doomed = partition.batches.values_mut().filter(|batch| batch.generation().is_some());
            stopped.extend(doomed.filter_map(|batch| batch.stream.take()));
        }
    }

    /// Tracks a batch that ends with the record `last` of `log`. Its `runs` have the value from [`Self::prepare`] or
    /// [`Self::expiry`], or are transactional.
    ///
    /// # Panics
    /// If `runs` is empty.
    pub fn add(&mut self, log: LogNo, last: Sequence, runs: Vec<Run>, push: P, stream: Option<S>) {
        let empty = || ConditionalPartition { current: None, batches: BTreeMap::new() };
        let partition = self.partitions.entry(runs[0].topic).or_insert_with(empty);
        if runs[0].transaction().is_none() && Expiry::of(&runs[0]).is_none() {
            partition.current = Some((log, runs[0].seen_below));
        }
        self.runs += runs.len();
        partition.batches.insert((log, last), ConditionalBatch { push, stream, runs });
    }

    /// Applies the results for the records of any `log` from the sequence `from` on, which `catalog` already has. Releases
    /// the producer state of the discarded batches.
    pub fn ordered(
        &mut self,
        catalog: &mut Catalog,
        log: LogNo,
        from: Sequence,
        runs: &[OrderedRun],
    ) -> ConflictResults<P, S> {
        let (mut results, mut end) =
            (ConflictResults { stopped: Vec::new(), conflicts: BTreeMap::new() }, from);
        for run in runs {
            let ends = (log, end)..(log, end + run.count);
            end += run.count;
            let Some(partition) = self.partitions.get_mut(&run.topic) else { continue };
            let is_overtaken =
                |(own, seen_below): (LogNo, MessageId)| own != log && run.first_id + run.count > seen_below;
            if !run.is_discarded() && partition.current.is_some_and(is_overtaken) {
                partition.end_value(&mut results.stopped);
            }
            let is_conflict =
                run.is_discarded() && !run.is_duplicate() && !catalog.topics().is_deleted(run.topic);
            let sequenced: Vec<_> = partition.batches.extract_if(ends, |_, _| true).collect();
            let mut ended = None;
            for (_, batch) in sequenced {
                self.runs -= batch.runs.len();
                if !is_conflict {
                    continue;
                }
                // After an index copy, the discard can be the first sign of another log's ID.
                if partition.current == Some((log, batch.runs[0].seen_below)) {
                    partition.end_value(&mut results.stopped);
                }
                catalog.producers_mut().release(&batch.runs);
                ended = batch.generation().or(ended);
                results.stopped.extend(batch.stream);
                results.conflicts.insert(batch.push, latest_writer(catalog, run.topic));
            }
            if partition.batches.is_empty() {
                self.partitions.remove(&run.topic);
            }
            if let Some(generation) = ended {
                self.end_generation(run.topic.bucket(), generation, &mut results.stopped);
            }
        }
        results
    }

    /// Drops the batches whose results will not arrive, because an index copy has skipped them or their log has been closed.
    /// Returns the streams that must stop, because those batches may have been discarded.
    pub fn drop_missed(&mut self, catalog: &mut Catalog) -> Vec<S> {
        let mut stopped = Vec::new();
        for partition in self.partitions.values_mut() {
            let is_pending = |&(log, last): &(LogNo, Sequence)| {
                catalog.logs().get(log).is_some_and(|log| log.closed.is_none() && last >= log.ordered_end())
            };
            let missed: Vec<_> = partition.batches.extract_if(.., |key, _| !is_pending(key)).collect();
            for (_, batch) in missed {
                self.runs -= batch.runs.len();
                catalog.producers_mut().release(&batch.runs);
                stopped.extend(batch.stream);
            }
        }
        self.partitions.retain(|_, partition| !partition.batches.is_empty());
        stopped
    }
}

fn next_id(catalog: &Catalog, topic: TopicId) -> MessageId {
    catalog.topic(topic).map_or(MessageId::FIRST, TopicIndex::next_id)
}

/// Returns the store whose origin log has the topic's latest message, if that part of the index is in memory.
pub fn latest_writer(catalog: &Catalog, topic: TopicId) -> Option<NodeId> {
    let topic = catalog.topic(topic)?;
    let run = topic.find(topic.next_id() - 1)?;
    Some(catalog.logs().get(run.log)?.log_id.node)
}

#[cfg(test)]
mod tests {
    use trunkline_types::{ProducerId, ProducerSeq};

    use super::*;

    const TOPIC: TopicId = TopicId(1 << 16);
    const OWN: LogNo = LogNo(0);
    const OTHER: LogNo = LogNo(1);
    const PRODUCER: ProducerId = ProducerId([7; 16]);

    /// Returns batches of one record, whose push is their sequence, from the streams `a`, `b` and `a`.
    fn three_batches() -> (ConditionalAppends<u64, char>, Catalog) {
        let (mut conditional, mut catalog) = (ConditionalAppends::default(), Catalog::new(vec![true], 1));
        for (sequence, stream) in [(1, 'a'), (2, 'b'), (3, 'a')] {
            let (seen_below, _) = conditional.prepare(&catalog, TOPIC, OWN);
            let key = ProducerSeq { producer: PRODUCER, sequence };
            let runs = vec![Run { seen_below, ..Run::single(TOPIC, Some(key)) }];
            catalog.producers_mut().try_append(&runs).unwrap();
            conditional.add(OWN, Sequence(sequence), runs, sequence, Some(stream));
        }
        (conditional, catalog)
    }

    fn runs(first_id: u64, count: u64) -> [OrderedRun; 1] {
        [OrderedRun { topic: TOPIC, first_id: MessageId(first_id), count, producer_seq: None }]
    }

    #[test]
    fn id_of_another_log_stops_the_streams_with_unsequenced_batches() {
        let (mut conditional, mut catalog) = three_batches();
        assert!(conditional.ordered(&mut catalog, OWN, Sequence(1), &runs(1, 2)).stopped.is_empty());
        assert_eq!(conditional.ordered(&mut catalog, OTHER, Sequence(1), &runs(3, 1)).stopped, ['a']);
        let results = conditional.ordered(&mut catalog, OWN, Sequence(3), &runs(0, 1));
        assert_eq!(results, ConflictResults { stopped: Vec::new(), conflicts: [(3, None)].into() });
        assert_eq!((conditional.run_count(), conditional.partitions.len()), (0, 0));
    }

    #[test]
    fn discard_stops_all_streams_and_releases_the_producer() {
        let (mut conditional, mut catalog) = three_batches();
        assert_eq!(conditional.ordered(&mut catalog, OWN, Sequence(1), &runs(0, 1)).stopped, ['b', 'a', 'a']);
        assert!(catalog.producers().has_unsequenced(TOPIC, &PRODUCER));
        assert_eq!(conditional.ordered(&mut catalog, OWN, Sequence(2), &runs(0, 2)).conflicts.len(), 2);
        assert_eq!(catalog.producers().count(), 0);
    }

    #[test]
    fn only_a_discard_ends_the_generation_of_expiring_batches() {
        let (mut conditional, mut catalog) = (ConditionalAppends::default(), Catalog::new(vec![true], 1));
        let append = |conditional: &mut ConditionalAppends<u64, char>, topic, sequence, stream| {
            let expiry = conditional.expiry(&Catalog::new(vec![true], 1), topic, 2_000, 1_000, true);
            let runs = vec![Run { seen_below: expiry.encoded(), ..Run::single(topic, None) }];
            conditional.add(OWN, Sequence(sequence), runs, sequence, Some(stream));
            expiry.generation()
        };
        for (topic, sequence, stream) in [(TOPIC, 1, 'a'), (TOPIC, 2, 'b'), (TopicId(2 << 16), 3, 'c')] {
            assert_eq!(append(&mut conditional, topic, sequence, stream), Some(Generation::FIRST));
        }
        assert!(conditional.ordered(&mut catalog, OTHER, Sequence(1), &runs(1, 1)).stopped.is_empty());
        assert_eq!(conditional.ordered(&mut catalog, OWN, Sequence(1), &runs(0, 1)).stopped, ['a', 'b', 'c']);
        assert_eq!(append(&mut conditional, TOPIC, 4, 'd'), Some(Generation::FIRST.next()));
        let results = conditional.ordered(&mut catalog, OWN, Sequence(2), &runs(0, 1));
        assert_eq!(results, ConflictResults { stopped: Vec::new(), conflicts: [(2, None)].into() });
    }

    #[test]
    fn new_log_and_missed_results_stop_the_streams() {
        let (mut conditional, catalog) = three_batches();
        assert_eq!(conditional.prepare(&catalog, TOPIC, OTHER).1, ['a', 'b', 'a']);
        // The catalog does not have the log.
        let (mut conditional, mut catalog) = three_batches();
        assert_eq!(conditional.drop_missed(&mut catalog), ['a', 'b', 'a']);
        assert_eq!((conditional.run_count(), catalog.producers().count()), (0, 0));
    }
}
