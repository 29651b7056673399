//! Computes the disk space of a datacenter and of its fullest store.
//!
//! Topics hash to buckets, and buckets hash to stores, so stores differ in size. The exact sizes depend on the topic
//! names and on the node IDs, which are random. The plan therefore uses a statistical bound, which a test compares with
//! `trunkline-placement`.

use std::iter::successors;

use crate::demand::Demand;
use crate::inputs::{Inputs, Machine};
use crate::measured::Measured;
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::unit::Unit;

/// The plan uses at most this multiple of the stores that an even placement would need. If the data still does not fit,
/// a topic or a bucket is too large for a disk, and more stores are no remedy.
const STORES_FACTOR_MAX: f64 = 4.0;
/// The growth from one candidate number of stores to the next. Up to 200 stores, every number is a candidate.
const SEARCH_STEP: f64 = 1.005;

/// The disk space that the load needs, including garbage and messages that expire late.
pub(super) struct Space<'a> {
    inputs: &'a Inputs,
    /// The bytes on the disks of one datacenter.
    pub(super) total: Term,
    /// The bytes of one copy of a message.
    pub(super) per_message: Term,
    /// The messages per second of the largest topic.
    pub(super) largest_topic: Term,
    /// The bytes by which one copy of the largest topic exceeds an average topic.
    excess: Term,
}

impl<'a> Space<'a> {
    pub(super) fn compute(
        inputs: &'a Inputs,
        measured: &Measured,
        demand: &Demand,
        sheet: &mut Worksheet,
    ) -> Self {
        let (load, design, one) = (&inputs.load, &inputs.trunkline, Term::number(1.0));
        let live = &load.message_size * &measured.disk_per_payload
            + &measured.index_per_message
            + &design.batch_overhead / &design.messages_per_batch;
        let live = sheet.step("live bytes per message", Unit::Bytes, live);
        let messages = &demand.pushed * &load.retention * &inputs.datacenters.copies;
        sheet.line("storage per datacenter", Unit::Bytes, &messages * &live);
        let per_message = live * (&one + &design.late_expiry) * (&one + &design.garbage_allowance);
        let per_message = sheet.step("disk space per message", Unit::Bytes, per_message);
        let total = sheet.line("disk space per datacenter", Unit::Bytes, messages * &per_message);
        sheet.note("with garbage, and with messages that expire late");
        let largest_topic = load.largest_topic.clone().max(load.messages_per_topic.clone());
        let excess = (&largest_topic - &load.messages_per_topic) * &load.retention * &per_message;
        let excess = sheet.step("excess of the largest topic", Unit::Bytes, excess);
        sheet.note("a topic is not split, so each of its stores has all of it");
        Self { inputs, total, per_message, largest_topic, excess }
    }

    /// Returns the fewest stores per datacenter with which the fullest one fits on `machine`. If there is no such
    /// number, it returns the largest number that the plan considers.
    pub(super) fn stores_needed(&self, machine: &Machine) -> Term {
        let usable = machine.disk.value * self.inputs.trunkline.full.value;
        let most = (self.total.value / usable * STORES_FACTOR_MAX).ceil();
        let fits =
            |stores: &f64| self.total.value / stores * self.imbalance(*stores) + self.excess.value <= usable;
        let candidates = successors(Some(1.0_f64), |stores| Some((stores * SEARCH_STEP).ceil()));
        let stores = candidates.take_while(|stores| *stores < most).find(fits).unwrap_or(most);
        Term::described(stores, Unit::Count, "stores for the space")
    }

    /// Returns the bytes on the fullest of `count` stores, assuming that it also has the largest topic.
    pub(super) fn fullest_store(&self, count: &Term, machine: &Machine, sheet: &mut Worksheet) -> Term {
        let load = &self.inputs.load;
        let usable = &machine.disk * &self.inputs.trunkline.full;
        let imbalance =
            Term::described(self.imbalance(count.value), Unit::Factor, "bound for random placement");
        let imbalance = sheet.line("placement imbalance", Unit::Factor, imbalance);
        sheet.note("the fullest store relative to the mean, if all topics are equal");
        let even_topics = &self.total / count * imbalance;
        let fullest = sheet.at_most("fullest store", Unit::Bytes, &even_topics + &self.excess, &usable);
        let room = (usable - even_topics) / (&load.retention * &self.per_message);
        let rate = (&load.messages_per_topic + room).max(Term::number(0.0));
        sheet.at_least("largest topic that fits", Unit::PerDay, rate, &self.largest_topic);
        fullest
    }

    /// Returns an upper estimate of the size of the cluster's fullest store, relative to the mean, for equal topics.
    ///
    /// A store's size is a sum over the buckets, each of which it has with the probability copies ÷ `stores`. Bernstein's
    /// inequality bounds the expected maximum of such sums.
    fn imbalance(&self, stores: f64) -> f64 {
        let Inputs { load, datacenters, trunkline, .. } = self.inputs;
        // The imbalance of a store that has every bucket.
        let worst = (stores / datacenters.copies.value).max(1.0);
        let variance = (worst - 1.0) * (1.0 / trunkline.buckets.value + 1.0 / load.topics.value);
        let spread = variance * (stores * datacenters.count.value).ln();
        (1.0 + (2.0 * spread).sqrt() + spread / 3.0).min(worst)
    }
}
