//! Scales the planned workload down to one machine, so that `make bench CASES=plan` can check the plan against a real run.
//!
//! This module has no model of its own. It feeds the scaled workload into the plan, and reads lines of that plan.

use crate::error::PlanError;
use crate::inputs::{self, Inputs};
use crate::measured::{DELIVERIES_MEASURED, Measured};
use crate::term::Term;
use crate::trunkline::{self, Layout};
use crate::unit::Unit;

/// The fraction of the machine's CPU that the cluster should use, which leaves the rest to the load
/// generator.
const CPU_FRACTION: f64 = 0.5;

/// A workload that fits one machine. It has the plan's message size, and the plan's message rate and
/// subscribers per topic.
#[derive(Clone, Debug)]
pub struct SampleLoad {
    /// Messages pushed per second.
    pub rate: u32,
    /// The number of topics.
    pub topics: u32,
    /// The number of subscribers.
    pub subscribers: u32,
    /// The number of topics per subscriber.
    pub topics_each: u32,
    /// The payload size in bytes.
    pub message_bytes: u32,
    /// Old messages read per second in all datacenters.
    pub old_reads: f64,
    /// The plan's results for this load on `trunkline dev`.
    pub prediction: Prediction,
}

/// The resource usage of a whole cluster and its latencies, according to the plan.
#[derive(Clone, Debug)]
pub struct Prediction {
    /// The busy cores.
    pub cores: f64,
    /// The bytes per second between datacenters.
    pub wan_rate: f64,
    /// The bytes of Raft entries per second.
    pub raft_rate: f64,
    /// The growth of all stores' data, in bytes per second.
    pub growth_rate: f64,
    /// The 99th percentile of the push latency, in seconds.
    pub push_time: f64,
    /// The 99th percentile of the pop latency, in seconds.
    pub pop_time: f64,
    /// The 99th percentile of the seconds until a message is readable in every datacenter.
    pub visible_time: f64,
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts of what fits one machine")]
fn round_count(count: f64) -> u32 {
    count.round().max(1.0) as u32
}

impl SampleLoad {
    /// Scales the workload of `inputs.toml` to a machine with `cores` cores that runs all datacenters and the
    /// load generator.
    ///
    /// # Errors
    /// Returns [`PlanError::Input`] if the built-in inputs are invalid.
    pub fn for_cores(measured: &Measured, cores: usize) -> Result<Self, PlanError> {
        let inputs = Inputs::read(inputs::DEFAULT.0, inputs::DEFAULT.1, &[])?;
        let load = &inputs.load;
        let (topics_each, topic_rate) =
            (load.topics_per_consumer.value, load.messages_per_topic.value * load.peak.value);
        let subscribers_per_topic = load.consumers.value / load.topics.value;
        let pops = subscribers_per_topic * topics_each;
        let message_time = measured.cpu_per_push.value + pops * measured.cpu_per_pop.value;
        let peak = topic_rate * load.topics.value;
        let rate = round_count((cores as f64 * CPU_FRACTION / message_time).min(peak));
        let topics = round_count(f64::from(rate) / topic_rate);
        let subscribers = round_count(f64::from(topics) * subscribers_per_topic);
        Ok(Self {
            rate,
            topics,
            subscribers,
            topics_each: round_count(topics_each),
            message_bytes: round_count(load.message_size.value),
            old_reads: f64::from(rate) * pops * (1.0 - load.recent_reads.value),
            prediction: predict(inputs, measured, rate, [topics, subscribers]),
        })
    }
}

/// Computes the plan for this load. The retention is one second, so the stored bytes equal the growth per
/// second.
fn predict(
    mut inputs: Inputs,
    measured: &Measured,
    rate: u32,
    [topics, subscribers]: [u32; 2],
) -> Prediction {
    let load = &mut inputs.load;
    let (rate, topics) = (f64::from(rate), f64::from(topics));
    load.topics = Term::new("topics", topics, Unit::Count);
    load.consumers = Term::new("consumers", f64::from(subscribers), Unit::Count);
    load.messages_per_topic = Term::new("messages per topic", rate / topics, Unit::PerDay);
    load.largest_topic = load.messages_per_topic.clone();
    load.peak = Term::new("peak", 1.0, Unit::Factor);
    load.retention = Term::new("retention", 1.0, Unit::Time);
    // The test machine has the disk that was measured, not an HDD.
    inputs.hdd = inputs.ssd.clone();
    // The load runs on `trunkline dev`, so the CPU constants of that shape apply. They include the idle cost.
    let mut measured = measured.clone();
    measured.idle_cores = Term::number(0.0);
    measured.cpu_per_message =
        &measured.cpu_per_push + Term::number(DELIVERIES_MEASURED) * &measured.cpu_per_pop;
    let (plan, _) = trunkline::compute(&inputs, &measured, Layout::Disks);
    let line = |name: &str| plan.get(name).expect("a line of the plan").value;
    Prediction {
        cores: line("cores used in total"),
        wan_rate: line("traffic between datacenters"),
        raft_rate: line("ordering log bytes") + line("position log bytes"),
        growth_rate: line("storage per datacenter") * inputs.datacenters.count.value,
        push_time: line("push, measured round trips"),
        pop_time: line("pop, measured round trips"),
        visible_time: line("visible everywhere, measured round trips"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(cores: usize) -> SampleLoad {
        let measured =
            Measured::read("measured.toml", include_str!("../tests/measured.toml")).expect("constants");
        SampleLoad::for_cores(&measured, cores).expect("inputs")
    }

    #[test]
    fn sample_keeps_plan_proportions() {
        for cores in [1, 2, 3, 4, 16, 64] {
            let SampleLoad { rate, topics, subscribers, topics_each, message_bytes, old_reads, .. } =
                sample(cores);
            assert_eq!((topics_each, message_bytes), (5, 5_000));
            assert_eq!(subscribers * topics_each, topics * 10, "each topic has as many subscribers");
            let topic_rate = f64::from(rate) / f64::from(topics) * 86_400.0 / 1.25;
            assert!((9_900.0..10_100.0).contains(&topic_rate), "{topic_rate} messages a day");
            assert!((old_reads / f64::from(rate) - 0.5).abs() < 1e-9, "5 % of ten pops");
            assert!(topics <= 5_000 && rate <= 723);
        }
        // Half of two cores, at 2.36 ms for a message and ten times 0.786 ms for its pops.
        let SampleLoad { rate, topics, subscribers, .. } = sample(2);
        assert_eq!((rate, topics, subscribers), (98, 677, 1_354));
    }

    /// The predictions: 98 /s × 10.2 ms; × 5 kB × 2.12; × (5 kB × 1.1 + 10 B + 70 B) × 6 copies; × (10.1 + 10 × 100) B.
    #[test]
    fn prediction_comes_from_the_plan() {
        let plan = sample(2).prediction;
        let shown = [
            Unit::Factor.show(plan.cores),
            Unit::BitsPerSecond.show(plan.wan_rate),
            Unit::BytesPerSecond.show(plan.growth_rate),
            Unit::BytesPerSecond.show(plan.raft_rate),
        ];
        assert_eq!(shown, ["1", "8.31 Mb/s", "3.28 MB/s", "99 kB/s"]);
        let times = [plan.push_time, plan.pop_time, plan.visible_time].map(|time| Unit::Time.show(time));
        assert_eq!(times, ["87 ms", "91 ms", "205 ms"]);
    }
}
