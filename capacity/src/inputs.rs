//! The plan's inputs: workload, objectives, hardware and failure rates.

use std::collections::BTreeMap;

use trunkline_types::limits::{BUCKETS_MAX, PARTITIONS_MAX};

use crate::document::Document;
use crate::error::PlanError;
use crate::term::Term;
use crate::unit::Unit;
use crate::wan::Wan;

/// The name and contents of the built-in inputs file. It has the values of Google's exercise, plus
/// assumptions where the exercise has none.
pub const DEFAULT: (&str, &str) = ("capacity/inputs.toml", include_str!("../inputs.toml"));

/// The most datacenters that a plan can have.
pub(crate) const DATACENTERS_MAX: usize = 9;

/// The values of an inputs file. `inputs.toml` documents each of them.
#[derive(Clone, Debug)]
pub struct Inputs {
    pub(crate) load: Load,
    pub(crate) objectives: Objectives,
    pub(crate) datacenters: Datacenters,
    /// The WAN models, each with the name of its `round-trips` table.
    pub(crate) wans: Vec<(&'static str, Wan)>,
    pub(crate) hdd: Machine,
    pub(crate) ssd: Machine,
    pub(crate) reference: Reference,
    pub(crate) trunkline: Trunkline,
    pub(crate) archive: Archive,
    pub(crate) failures: Failures,
}

#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(crate) topics: Term,
    pub(crate) messages_per_topic: Term,
    pub(crate) largest_topic: Term,
    /// The number of partitions of the largest topic.
    pub(crate) partitions: f64,
    pub(crate) message_size: Term,
    pub(crate) message_size_max: Term,
    pub(crate) consumers: Term,
    pub(crate) topics_per_consumer: Term,
    pub(crate) peak: Term,
    pub(crate) retention: Term,
    pub(crate) recent_reads: Term,
    pub(crate) recent: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Objectives {
    pub(crate) within: Term,
    pub(crate) latency: Term,
    pub(crate) freshness: Term,
    pub(crate) loss: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Datacenters {
    pub(crate) names: Vec<String>,
    pub(crate) count: Term,
    pub(crate) copies: Term,
    pub(crate) link: Term,
    pub(crate) link_price: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Machine {
    pub(crate) name: &'static str,
    pub(crate) memory: Term,
    pub(crate) cores: Term,
    pub(crate) disk: Term,
    pub(crate) random_reads: Term,
    pub(crate) throughput: Term,
    pub(crate) network: Term,
    pub(crate) price: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Reference {
    pub(crate) voters: Term,
    pub(crate) spare: Term,
    pub(crate) local_call: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Trunkline {
    pub(crate) buckets: Term,
    pub(crate) voters: Term,
    pub(crate) growth_allowance: Term,
    pub(crate) ordering_group_throughput: Term,
    pub(crate) position_group_throughput: Term,
    pub(crate) messages_per_commit: Term,
    pub(crate) snapshot_max: Term,
    pub(crate) snapshot_per_topic: Term,
    pub(crate) snapshot_per_subscription: Term,
    pub(crate) topics_per_group_max: Term,
    pub(crate) subscriptions_per_group_max: Term,
    pub(crate) event_history: Term,
    pub(crate) tick: Term,
    pub(crate) batch_overhead: Term,
    pub(crate) messages_per_batch: Term,
    pub(crate) cache: Term,
    pub(crate) failover: Term,
    pub(crate) late_expiry: Term,
    pub(crate) garbage_allowance: Term,
    pub(crate) segment_file: Term,
    pub(crate) cleaning_copies: Term,
    pub(crate) scrub_interval: Term,
    pub(crate) erasure_deadline: Term,
    pub(crate) full: Term,
    pub(crate) busy: Term,
    pub(crate) reads: Term,
    pub(crate) seeks_per_commit: Term,
    pub(crate) repair: Term,
    pub(crate) chunk: Term,
    pub(crate) chunks_uploaded: Term,
    pub(crate) chunks_fetched: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Archive {
    pub(crate) local_retention: Term,
    pub(crate) outage: Term,
    pub(crate) object_bytes: Term,
    pub(crate) object_bytes_min: Term,
    pub(crate) cache_bytes: Term,
    pub(crate) sweep_interval: Term,
    pub(crate) row_bytes: Term,
    pub(crate) gets_per_old_read: Term,
    pub(crate) storage_price: Term,
    pub(crate) put_price: Term,
    pub(crate) get_price: Term,
    pub(crate) upload_price: Term,
}

#[derive(Clone, Debug)]
pub(crate) struct Failures {
    pub(crate) machine: FailureRate,
    pub(crate) disk: FailureRate,
    pub(crate) datacenter: FailureRate,
    pub(crate) cut: FailureRate,
    pub(crate) destroyed: FailureRate,
}

/// The frequency and the duration of one kind of failure.
#[derive(Clone, Debug)]
pub(crate) struct FailureRate {
    pub(crate) frequency: Term,
    pub(crate) duration: Term,
}

impl Inputs {
    /// Parses `text`, the contents of `file`, and applies the `KEY=VALUE` overrides in `changes`.
    ///
    /// # Errors
    /// Returns [`PlanError::Input`] with the file, the key and the expected value.
    pub fn read(file: &str, text: &str, changes: &[String]) -> Result<Self, PlanError> {
        Self::from_document(Document::parse(file, text)?, changes)
    }

    /// Like [`Self::read`], for a file that is already parsed.
    pub(crate) fn from_document(mut document: Document, changes: &[String]) -> Result<Self, PlanError> {
        // The keys of this table are optional, because only one layout uses them.
        document.complete_section("archive", Document::parse(DEFAULT.0, DEFAULT.1)?);
        for change in changes {
            document.apply_override(change)?;
        }
        let inputs = Self::take(&mut document);
        document.finish()?;
        Ok(inputs)
    }

    /// Returns the round trips of the table `measured`, which are those of the planned cluster.
    pub(crate) fn measured_wan(&self) -> &Wan {
        &self.wans[0].1
    }

    fn take(document: &mut Document) -> Self {
        let datacenters = Datacenters::take(document);
        let mut wan = |table| (table, wan(document, table, &datacenters.names));
        let wans = vec![wan("measured"), wan("exercise")];
        let mut failures = Failures::take(document);
        if datacenters.is_single() {
            // There is no other datacenter to be cut off from.
            failures.cut.frequency = Term::new("network cuts", 0.0, Unit::PerYear);
            failures.cut.duration = Term::new("partition duration", 0.0, Unit::Time);
        }
        Self {
            load: Load::take(document),
            objectives: Objectives::take(document),
            datacenters,
            wans,
            hdd: Machine::take(document, "hdd"),
            ssd: Machine::take(document, "ssd"),
            reference: Reference::take(document),
            trunkline: Trunkline::take(document),
            archive: Archive::take(document),
            failures,
        }
    }

    /// Returns a copy with the topics and consumers multiplied by `factor`. A larger cluster also gets more buckets.
    pub(crate) fn scaled(&self, factor: f64) -> Self {
        let mut scaled = self.clone();
        let load = &mut scaled.load;
        load.topics = Term::new("topics", load.topics.value * factor, Unit::Count);
        load.consumers = Term::new("consumers", load.consumers.value * factor, Unit::Count);
        let buckets = self.trunkline.buckets.value * factor.max(1.0).log2().ceil().exp2();
        scaled.trunkline.buckets = Term::new("buckets", buckets.min(BUCKETS_MAX.into()), Unit::Count);
        scaled
    }
}

fn wan(document: &mut Document, table: &str, names: &[String]) -> Wan {
    let mut trips = BTreeMap::new();
    for (a, from) in names.iter().enumerate() {
        for (b, to) in names.iter().enumerate().skip(a + 1) {
            let trip = document.quantity(&format!("round-trips.{table}.{from}-{to}"), Unit::Time).value;
            trips.extend([((a, b), trip), ((b, a), trip)]);
        }
    }
    Wan::new(names.len(), trips)
}

impl Load {
    /// Returns the messages per second of all topics, on average.
    pub(crate) fn rate(&self) -> f64 {
        self.topics.value * self.messages_per_topic.value
    }

    pub(crate) fn subscriptions_per_topic(&self) -> f64 {
        self.consumers.value * self.topics_per_consumer.value / self.topics.value
    }

    /// Returns the messages per second of the largest topic, which has at least those of an average one.
    pub(crate) fn largest_topic_rate(&self) -> Term {
        self.largest_topic.clone().max(self.messages_per_topic.clone())
    }

    fn take(document: &mut Document) -> Self {
        Self {
            topics: document.quantity("load.topics", Unit::Count),
            messages_per_topic: document.quantity("load.messages-per-topic", Unit::PerDay),
            largest_topic: document.quantity("load.largest-topic", Unit::PerDay),
            partitions: document.count_up_to("load.partitions-of-largest-topic", PARTITIONS_MAX),
            message_size: document.quantity("load.message-size", Unit::Bytes),
            message_size_max: document.quantity("load.message-size-max", Unit::Bytes),
            consumers: document.quantity("load.consumers", Unit::Count),
            topics_per_consumer: document.quantity("load.topics-per-consumer", Unit::Count),
            peak: document.quantity("load.peak", Unit::Factor),
            retention: document.quantity("load.retention", Unit::Time),
            recent_reads: document.quantity("load.recent-reads", Unit::Share),
            recent: document.quantity("load.recent-age", Unit::Time),
        }
    }
}

impl Objectives {
    fn take(document: &mut Document) -> Self {
        Self {
            within: document.quantity("objectives.percentile", Unit::Share),
            latency: document.quantity("objectives.latency", Unit::Time),
            freshness: document.quantity("objectives.freshness", Unit::Time),
            loss: document.quantity("objectives.loss", Unit::Share),
        }
    }
}

impl Datacenters {
    pub(crate) fn is_single(&self) -> bool {
        self.names.len() == 1
    }

    /// Returns the number of datacenters that must carry the peak load: all but one, or the only one.
    pub(crate) fn surviving(&self) -> Term {
        if self.is_single() { self.count.clone() } else { &self.count - Term::number(1.0) }
    }

    fn take(document: &mut Document) -> Self {
        let names = document.names("datacenters.names", DATACENTERS_MAX);
        #[allow(clippy::cast_precision_loss, reason = "there are nine at most")]
        let count = Term::new("datacenters", names.len() as f64, Unit::Count);
        Self {
            names,
            count,
            copies: document.quantity("datacenters.copies", Unit::Count),
            link: document.quantity("datacenters.link", Unit::BitsPerSecond),
            link_price: document.quantity("datacenters.link-price", Unit::PerByte),
        }
    }
}

impl Machine {
    fn take(document: &mut Document, name: &'static str) -> Self {
        // Use a distinct name, because the plan also has a line called "price".
        let price = document.named(&format!("machines.{name}.price"), "price of a machine", Unit::PerMonth);
        let mut quantity = |key: &str, unit| document.quantity(&format!("machines.{name}.{key}"), unit);
        Self {
            name,
            memory: quantity("memory", Unit::Bytes),
            cores: quantity("cores", Unit::Count),
            disk: quantity("disk", Unit::Bytes),
            random_reads: quantity("random-reads", Unit::PerSecond),
            throughput: quantity("throughput", Unit::BytesPerSecond),
            network: quantity("network", Unit::BitsPerSecond),
            price,
        }
    }
}

impl Reference {
    fn take(document: &mut Document) -> Self {
        Self {
            voters: document.quantity("reference.voters", Unit::Count),
            spare: document.quantity("reference.headroom", Unit::Factor),
            local_call: document.quantity("reference.local-call", Unit::Time),
        }
    }
}

impl Trunkline {
    fn take(document: &mut Document) -> Self {
        let buckets = document.power_of_two("trunkline.buckets", "buckets", BUCKETS_MAX);
        let mut quantity = |key: &str, unit| document.quantity(&format!("trunkline.{key}"), unit);
        Self {
            buckets,
            voters: quantity("voters", Unit::Count),
            growth_allowance: quantity("growth-allowance", Unit::Factor),
            ordering_group_throughput: quantity("ordering-group-throughput", Unit::PerSecond),
            position_group_throughput: quantity("position-group-throughput", Unit::PerSecond),
            messages_per_commit: quantity("messages-per-commit", Unit::Factor),
            snapshot_max: quantity("snapshot-max", Unit::Bytes),
            snapshot_per_topic: quantity("snapshot-per-topic", Unit::Bytes),
            snapshot_per_subscription: quantity("snapshot-per-subscription", Unit::Bytes),
            topics_per_group_max: quantity("topics-per-group-max", Unit::Count),
            subscriptions_per_group_max: quantity("subscriptions-per-group-max", Unit::Count),
            event_history: quantity("event-history", Unit::Count),
            tick: quantity("batch-interval", Unit::Time),
            batch_overhead: quantity("batch-overhead", Unit::Bytes),
            messages_per_batch: quantity("messages-per-batch", Unit::Factor),
            cache: quantity("cache", Unit::Bytes),
            failover: quantity("failover", Unit::Time),
            late_expiry: quantity("late-expiry", Unit::Share),
            garbage_allowance: quantity("garbage-allowance", Unit::Share),
            segment_file: quantity("segment-file", Unit::Bytes),
            cleaning_copies: quantity("cleaning-copies", Unit::Factor),
            scrub_interval: quantity("scrub-interval", Unit::Time),
            erasure_deadline: quantity("erasure-deadline", Unit::Time),
            full: quantity("disk-usage-max", Unit::Share),
            busy: quantity("utilization-max", Unit::Share),
            reads: quantity("read-time-max", Unit::Share),
            seeks_per_commit: quantity("seeks-per-commit", Unit::Factor),
            repair: quantity("repair-share", Unit::Share),
            chunk: quantity("chunk", Unit::Bytes),
            chunks_uploaded: quantity("chunks-uploaded", Unit::Count),
            chunks_fetched: quantity("chunks-fetched", Unit::Count),
        }
    }
}

impl Archive {
    fn take(document: &mut Document) -> Self {
        let mut quantity = |key: &str, unit| document.quantity(&format!("archive.{key}"), unit);
        Self {
            local_retention: quantity("local-retention", Unit::Time),
            outage: quantity("outage", Unit::Time),
            object_bytes: quantity("object-bytes", Unit::Bytes),
            object_bytes_min: quantity("object-bytes-min", Unit::Bytes),
            cache_bytes: quantity("cache-bytes", Unit::Bytes),
            sweep_interval: quantity("sweep-interval", Unit::Time),
            row_bytes: quantity("row-bytes", Unit::Bytes),
            gets_per_old_read: quantity("gets-per-old-read", Unit::Factor),
            storage_price: quantity("storage-price", Unit::PerByte),
            put_price: quantity("put-price", Unit::PerRequest),
            get_price: quantity("get-price", Unit::PerRequest),
            upload_price: quantity("upload-price", Unit::PerByte),
        }
    }
}

impl Failures {
    fn take(document: &mut Document) -> Self {
        let mut both = |kind: &str, name: &str| {
            let frequency = document.named(&format!("failures.{kind}"), name, Unit::PerYear);
            FailureRate {
                frequency,
                duration: document.quantity(&format!("failures.{kind}-duration"), Unit::Time),
            }
        };
        Self {
            machine: both("machine", "machine failures"),
            disk: both("disk", "disk failures"),
            datacenter: both("datacenter", "datacenter failures"),
            cut: both("partition", "network cuts"),
            destroyed: both("destroyed", "datacenters destroyed"),
        }
    }
}
