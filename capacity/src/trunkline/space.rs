//! Computes the disk space of a datacenter and of its fullest store.
//!
//! Topics hash to buckets, and buckets hash to stores, so stores differ in size. The exact sizes depend on the topic
//! names and on the node IDs, which are random. The plan therefore uses a statistical bound, which a test compares with
//! `trunkline-placement`. The partitions of the largest topic are in different buckets, and get the same kind of bound.

use std::iter::successors;

use super::archive::TimeOnDisk;
use super::groups::ordering_groups;
use crate::demand::Demand;
use crate::inputs::{Inputs, Machine};
use crate::measured::Measured;
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::unit::Unit;

/// The plan uses at most this multiple of the stores that an even placement would need. If the data still does not fit,
/// a partition or a bucket is too large for a disk, and more stores are no remedy.
const STORES_FACTOR_MAX: f64 = 4.0;
/// The growth from one candidate number of stores to the next. Up to 200 stores, every number is a candidate.
const SEARCH_STEP: f64 = 1.005;

/// The disk space that the load needs, including garbage and messages that expire late.
pub(super) struct Space<'a> {
    inputs: &'a Inputs,
    /// The time for which a message of the largest topic is on disk.
    largest_time: Term,
    /// The bytes on the disks of one datacenter, without `excess`.
    total: Term,
    /// The bytes of one copy of a message.
    pub(super) per_message: Term,
    /// The bytes by which one copy of the largest topic exceeds an average topic.
    excess: Term,
    /// The number of buckets that have partitions of the largest topic.
    topic_buckets: f64,
}

/// The store that has the most data. The plan assumes that it also has the most partitions of the largest topic.
pub(super) struct FullestStore {
    pub(super) bytes: Term,
    /// The share of the largest topic that it has.
    pub(super) topic_share: Term,
}

impl<'a> Space<'a> {
    pub(super) fn compute(
        inputs: &'a Inputs,
        measured: &Measured,
        demand: &Demand,
        time: &TimeOnDisk,
        sheet: &mut Worksheet,
    ) -> Self {
        let (load, design, one) = (&inputs.load, &inputs.trunkline, Term::number(1.0));
        let live = &load.message_size * &measured.disk_per_payload
            + &measured.index_per_message
            + &design.batch_overhead / &design.messages_per_batch;
        let live = sheet.step("live bytes per message", Unit::Bytes, live);
        let messages = &demand.pushed * &time.average_topic * &inputs.datacenters.copies;
        sheet.line("storage per datacenter", Unit::Bytes, &messages * &live);
        let per_message = live * (&one + &design.late_expiry) * (&one + &design.garbage_allowance);
        let per_message = sheet.step("disk space per message", Unit::Bytes, per_message);
        let total = sheet.line("disk space per datacenter", Unit::Bytes, messages * &per_message);
        sheet.note("with garbage, and with messages that expire late");
        let largest_time = time.largest_topic.clone();
        let excess = (load.largest_topic_rate() - &load.messages_per_topic) * &largest_time * &per_message;
        let excess = sheet.step("excess of the largest topic", Unit::Bytes, excess);
        sheet.note("one copy of all its partitions");
        // All partitions of a topic are in the buckets of one ordering group.
        let group_buckets = (design.buckets.value / ordering_groups(inputs, demand).value).floor().max(1.0);
        let topic_buckets = load.partitions.min(group_buckets);
        Self { inputs, largest_time, total, per_message, excess, topic_buckets }
    }

    /// Returns the bytes on the disks of one datacenter.
    pub(super) fn stored(&self) -> Term {
        &self.total + &self.excess * &self.inputs.datacenters.copies
    }

    /// Returns the fewest stores per datacenter with which the fullest one fits on `machine`. If there is no such
    /// number, it returns the largest number that the plan considers.
    pub(super) fn stores_needed(&self, machine: &Machine) -> Term {
        let usable = machine.disk.value * self.inputs.trunkline.full.value;
        // More stores cannot divide the largest topic's part in one bucket.
        let divisible =
            self.excess.value * self.inputs.datacenters.copies.value * (1.0 - self.bucket_share());
        let most = ((self.total.value + divisible) / usable * STORES_FACTOR_MAX).ceil();
        let fits = |&stores: &f64| {
            let even_topics = self.total.value / stores * self.imbalance_of_equal_topics(stores);
            even_topics + self.excess.value * self.topic_share(stores) <= usable
        };
        let candidates = successors(Some(1.0_f64), |stores| Some((stores * SEARCH_STEP).ceil()));
        let stores = candidates.take_while(|stores| *stores < most).find(fits).unwrap_or(most);
        Term::described(stores, Unit::Count, "stores for the space")
    }

    /// Returns the fullest of `count` stores.
    pub(super) fn fullest_store(
        &self,
        count: &Term,
        machine: &Machine,
        sheet: &mut Worksheet,
    ) -> FullestStore {
        let load = &self.inputs.load;
        let usable = &machine.disk * &self.inputs.trunkline.full;
        let bound = |value, unit| Term::described(value, unit, "bound for random placement");
        let imbalance = bound(self.imbalance_of_equal_topics(count.value), Unit::Factor);
        let imbalance = sheet.line("placement imbalance", Unit::Factor, imbalance);
        sheet.note("the fullest store relative to the mean, if all topics are equal");
        let topic_share = bound(self.topic_share(count.value), Unit::Share);
        let topic_share = sheet.step("share of the largest topic", Unit::Share, topic_share);
        sheet.note("on the store that has the most of its partitions");
        let even_topics = &self.total / count * imbalance;
        let bytes = &even_topics + &self.excess * &topic_share;
        let bytes = sheet.at_most("fullest store", Unit::Bytes, bytes, &usable);
        let room = (usable - even_topics) / (&self.largest_time * &self.per_message * &topic_share);
        let rate = (&load.messages_per_topic + room).max(Term::number(0.0));
        sheet.at_least("largest topic that fits", Unit::PerDay, rate, &load.largest_topic_rate());
        FullestStore { bytes, topic_share }
    }

    /// Returns the largest share of the largest topic that one bucket has.
    fn bucket_share(&self) -> f64 {
        let partitions = self.inputs.load.partitions;
        (partitions / self.topic_buckets).ceil() / partitions
    }

    /// Returns an upper estimate of the largest share of the largest topic that one of `stores` stores has.
    fn topic_share(&self, stores: f64) -> f64 {
        let mean_buckets = self.topic_buckets * (self.inputs.datacenters.copies.value / stores).min(1.0);
        let buckets = mean_buckets * self.imbalance(stores, 1.0 / self.topic_buckets);
        (buckets.max(1.0) * self.bucket_share()).min(1.0)
    }

    fn imbalance_of_equal_topics(&self, stores: f64) -> f64 {
        let Inputs { load, trunkline, .. } = self.inputs;
        self.imbalance(stores, 1.0 / trunkline.buckets.value + 1.0 / load.topics.value)
    }

    /// Returns an upper estimate of the size of the cluster's fullest store, relative to the mean. `granularity` is the sum
    /// of the squares of the buckets' shares of the data: 1 ÷ n for n equal buckets.
    ///
    /// A store's size is a sum over the buckets, each of which it has with the probability copies ÷ `stores`. Bernstein's
    /// inequality bounds the expected maximum of such sums.
    fn imbalance(&self, stores: f64, granularity: f64) -> f64 {
        let datacenters = &self.inputs.datacenters;
        // The imbalance of a store that has every bucket.
        let worst = (stores / datacenters.copies.value).max(1.0);
        let spread = (worst - 1.0) * granularity * (stores * datacenters.count.value).ln();
        (1.0 + (2.0 * spread).sqrt() + spread / 3.0).min(worst)
    }
}
