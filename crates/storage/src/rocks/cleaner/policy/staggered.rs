//! Tests of the policy in a store whose partitions are archived at different times, so that every segment dies gradually.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use super::{MIB, Policy};
use crate::options::Options;
use crate::rocks::disk_space::DiskUsage;
use crate::rocks::segments::{Segment, Written};

/// The number of steps between two uploads of one partition.
const PERIOD: u64 = 64;

/// The segments of a store that writes one log segment in each step.
struct Model {
    segments: BTreeMap<u32, Segment>,
    /// The live bytes of each segment, by the step in which they are archived.
    lifetimes: BTreeMap<u32, BTreeMap<u64, u64>>,
    capacity: u64,
    relaxed_below_percent: u8,
    step: u64,
    next_number: u32,
    copied: u64,
}

impl Model {
    fn new(capacity: u64, relaxed_below_percent: u8) -> Self {
        let (segments, lifetimes) = Default::default();
        Self { segments, lifetimes, capacity, relaxed_below_percent, step: 0, next_number: 0, copied: 0 }
    }

    fn used(&self) -> u64 {
        self.segments.values().map(|segment| u64::from(segment.written.bytes)).sum()
    }

    fn decide<T>(&self, decide: impl FnOnce(&Policy<'_>) -> T) -> T {
        // The active segment is empty.
        let mut segments = self.segments.clone();
        segments.insert(self.next_number, Segment::default());
        let (used, reserve) = (self.used(), self.capacity / 20 + 2 * MIB);
        let free = self.capacity - used;
        decide(&Policy {
            segments: &segments,
            sweep: &BTreeSet::new(),
            options: &Options::default(),
            disk: Some(DiskUsage { used, free, reserve, above_reserve: free.saturating_sub(reserve) }),
            relaxed_below_percent: self.relaxed_below_percent,
            now: Instant::now(),
            now_ms: 0,
        })
    }

    /// Adds a log segment, which also has `row_bytes` of rows, or otherwise a sorted one.
    fn add(&mut self, lifetimes: BTreeMap<u64, u64>, row_bytes: Option<u64>) {
        let payload_bytes: u64 = lifetimes.values().sum();
        let bytes = u32::try_from(payload_bytes + row_bytes.unwrap_or(0)).unwrap();
        let seeks = row_bytes.map_or(0, |_| payload_bytes >> 12);
        let written = Written { bytes, payload_bytes, seeks, ..Written::default() };
        let number = self.next_number + u32::from(row_bytes.is_none());
        self.next_number += 2;
        self.segments.insert(number, Segment { written, ..Segment::default() });
        self.lifetimes.insert(number, lifetimes);
    }

    /// Deletes the payloads that are archived in this step, and runs the cleaner until it is idle.
    fn archive_and_clean(&mut self) {
        for (number, lifetimes) in &mut self.lifetimes {
            self.segments.get_mut(number).unwrap().dead_bytes += lifetimes.remove(&self.step).unwrap_or(0);
        }
        self.step += 1;
        loop {
            let empty = self.decide(|policy| policy.empty());
            let victims = if empty.is_empty() { self.decide(|policy| policy.victims(true)) } else { empty };
            if victims.is_empty() {
                return;
            }
            let mut live = BTreeMap::new();
            for number in victims {
                self.segments.remove(&number);
                for (step, bytes) in self.lifetimes.remove(&number).unwrap() {
                    *live.entry(step).or_default() += bytes;
                    self.copied += bytes;
                }
            }
            if !live.is_empty() {
                self.add(live, None);
            }
        }
    }
}

/// Returns the mean number of copies of a payload that stays for `retention` steps, and then until its partition's next upload.
fn copies(retention: u64, relaxed_below_percent: u8) -> f64 {
    const SEGMENT_BYTES: u64 = 64 * MIB;
    let (mut model, steps) = (Model::new(1 << 40, relaxed_below_percent), 8 * PERIOD);
    // The last steps write nothing, so that every payload counts with all its copies.
    for step in 0..steps + retention + PERIOD {
        if step < steps {
            let lifetimes = (0..PERIOD).map(|phase| (step + retention + phase, SEGMENT_BYTES / PERIOD));
            model.add(lifetimes.collect(), Some(0));
        }
        model.archive_and_clean();
    }
    assert!(model.segments.is_empty(), "all space is reclaimed in the end");
    model.copied as f64 / (steps * SEGMENT_BYTES) as f64
}

#[test]
fn staggered_uploads_copy_each_payload_at_most_twice() {
    for retention in [0, PERIOD / 8, PERIOD, 4 * PERIOD] {
        let copies = copies(retention, 60);
        assert!(copies <= 2.0, "{copies} copies with a local retention of {retention} steps");
    }
    let strict = copies(PERIOD / 8, 0);
    assert!(strict > 3.0, "{strict} copies suffice to keep the usual allowance");
}

#[test]
fn filling_disk_is_freed_at_once_whatever_its_size() {
    for capacity in [40 * MIB, 400 * MIB, 40 << 30] {
        // A trim removes a third of each segment's payloads, or the segments are half rows.
        for (archived, kept, rows) in [(2, 4, 0), (0, 3, 3)] {
            let mut model = Model::new(capacity, 60);
            while model.used() < capacity / 100 * 75 {
                let sixth = model.decide(|policy| policy.segment_bytes()) / 6;
                model.add([(0, archived * sixth), (u64::MAX, kept * sixth)].into(), Some(rows * sixth));
            }
            model.archive_and_clean();
            let percent = model.used() * 100 / capacity;
            assert!(percent <= 60, "{percent}% of {capacity} bytes are used with {rows} sixths of rows");
        }
    }
}
