//! Validates the plan against a real run of the planned workload, scaled down to one machine.
//!
//! This module has no model of its own. It feeds the scaled workload into the plan and compares lines of that
//! plan with the measurements. `make verify-plan` performs the run.

use std::fmt::Write as _;

use self::Target::{AtMost, Within};
use crate::error::PlanError;
use crate::inputs::{self, Inputs};
use crate::measured::{self, DELIVERIES_MEASURED, Measured};
use crate::sheet::Worksheet;
use crate::term::Term;
use crate::trunkline;
use crate::unit::{Unit, format_number};

/// The fraction of the machine's CPU that the cluster should use, which leaves the rest to the load
/// generator.
const CPU_FRACTION: f64 = 0.5;
const BYTES: Target = Within(0.2);
const CPU: Target = Within(0.3);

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
    /// This load as a fraction of the plan's peak.
    share: f64,
    datacenters: f64,
    plan: Worksheet,
}

/// The measurements from running a [`SampleLoad`]. A value of `None` is reported as not measured.
#[derive(Clone, Debug, Default)]
pub struct SampleResults {
    /// The date of the run.
    pub day: String,
    /// The Git commit that was measured.
    pub commit: String,
    /// The number of CPU cores of the machine.
    pub cores: usize,
    /// The duration of the push phase in seconds.
    pub seconds: f64,
    /// The total CPU time in seconds.
    pub cpu_seconds: Option<f64>,
    /// The total bytes sent between datacenters.
    pub wan_bytes: Option<f64>,
    /// The total bytes of Raft entries.
    pub raft_bytes: Option<f64>,
    /// The growth of all stores' data in bytes per second.
    pub growth: Option<f64>,
    /// The stores' own forecast of `growth`, taken halfway through the run.
    pub growth_forecast: Option<f64>,
    /// The 99th percentile of the push latency in seconds.
    pub push_time: Option<f64>,
    /// The 99th percentile of the pop latency in seconds.
    pub pop_time: Option<f64>,
    /// The 99th percentile of the seconds until a message is readable in every datacenter.
    pub visible_time: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    /// The prediction may differ from the measurement by this fraction.
    Within(f64),
    /// The prediction is an upper bound.
    AtMost,
}

struct Row {
    label: &'static str,
    /// The names of the plan's lines that give the prediction.
    source: String,
    unit: Unit,
    predicted: Option<f64>,
    measured: Option<f64>,
    target: Target,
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
    /// Returns [`PlanError::Input`] if a built-in file is invalid.
    pub fn for_cores(cores: usize) -> Result<Self, PlanError> {
        let inputs = Inputs::read(inputs::DEFAULT.0, inputs::DEFAULT.1, &[])?;
        let measured = Measured::read(measured::DEFAULT.0, measured::DEFAULT.1)?;
        Ok(Self::new(&inputs, &measured, cores))
    }

    #[allow(clippy::cast_precision_loss, reason = "no machine has 2^52 cores")]
    fn new(inputs: &Inputs, measured: &Measured, cores: usize) -> Self {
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
        Self {
            rate,
            topics,
            subscribers,
            topics_each: round_count(topics_each),
            message_bytes: round_count(load.message_size.value),
            old_reads: f64::from(rate) * pops * (1.0 - load.recent_reads.value),
            share: f64::from(rate) / peak,
            datacenters: inputs.datacenters.count.value,
            plan: plan(inputs, measured, rate, [topics, subscribers]),
        }
    }

    /// Returns a one-line description of the load.
    pub fn describe(&self) -> String {
        let Self { rate, topics, subscribers, topics_each, message_bytes, share, .. } = self;
        let count = |count: &u32| format_number(f64::from(*count));
        format!(
            "{} messages of {} per second, {} of the plan's peak: {} topics, {} subscribers of {topics_each} topics each",
            count(rate),
            Unit::Bytes.show(f64::from(*message_bytes)),
            Unit::Share.show(*share),
            count(topics),
            count(subscribers),
        )
    }

    /// Returns a Markdown table that compares the plan's predictions with `results`.
    pub fn table(&self, results: &SampleResults) -> String {
        let SampleResults { day, commit, cores, seconds, .. } = results;
        let mut text = format!(
            "{day}, commit {commit}, {cores} cores shared by the cluster and the load, for {}: {}.\n\n\
             | Quantity | Line of the plan | Predicted | Measured | Error | Target | Result |\n|---|---|---|---|---|---|---|\n",
            Unit::Time.show(*seconds),
            self.describe(),
        );
        for row in self.rows(results) {
            let _ = writeln!(text, "| {} |", row.cells().join(" | "));
        }
        text
    }

    /// Returns the label and the sum of the named lines, multiplied by `times`.
    fn line(&self, names: &[&str], times: f64) -> (String, Option<f64>) {
        let values: Option<Vec<f64>> = names.iter().map(|name| Some(self.plan.get(name)?.value)).collect();
        let source = names.join(" + ");
        let source = if times > 1.0 { format!("{source} × {}", format_number(times)) } else { source };
        (source, values.map(|values| values.iter().sum::<f64>() * times))
    }

    fn rows(&self, results: &SampleResults) -> [Row; 8] {
        let per_second = |all: Option<f64>| Some(all? / results.seconds);
        let row = |label, (source, predicted), unit, measured: Option<f64>, target| {
            // A short trial may measure zero, which counts as not measured.
            let measured = measured.filter(|value| *value > 0.0);
            Row { label, source, unit, predicted, measured, target }
        };
        let line = |name: &str| self.line(&[name], 1.0);
        let forecast = ("the stores' forecast in `trunkline status`".to_owned(), results.growth_forecast);
        let entries = ["ordering log bytes", "position log bytes"];
        [
            row("cores", line("cores used in total"), Unit::Factor, per_second(results.cpu_seconds), CPU),
            row(
                "WAN traffic",
                line("traffic between datacenters"),
                Unit::BitsPerSecond,
                per_second(results.wan_bytes),
                BYTES,
            ),
            row(
                "disk growth",
                self.line(&["storage per datacenter"], self.datacenters),
                Unit::BytesPerSecond,
                results.growth,
                BYTES,
            ),
            row("disk growth forecast", forecast, Unit::BytesPerSecond, results.growth, BYTES),
            row(
                "Raft traffic",
                self.line(&entries, 1.0),
                Unit::BytesPerSecond,
                per_second(results.raft_bytes),
                AtMost,
            ),
            row("push p99", line("push, measured round trips"), Unit::Time, results.push_time, AtMost),
            row("pop p99", line("pop, measured round trips"), Unit::Time, results.pop_time, AtMost),
            row(
                "visible p99",
                line("visible everywhere, measured round trips"),
                Unit::Time,
                results.visible_time,
                AtMost,
            ),
        ]
    }
}

/// Computes the plan for this load. The retention is one second, so the stored bytes equal the growth per
/// second.
fn plan(inputs: &Inputs, measured: &Measured, rate: u32, [topics, subscribers]: [u32; 2]) -> Worksheet {
    let mut inputs = inputs.clone();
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
    trunkline::compute(&inputs, &measured).0
}

impl Row {
    /// Returns the relative error of the prediction. It is positive if the prediction is too high.
    fn error(&self) -> Option<f64> {
        Some(self.predicted? / self.measured? - 1.0)
    }

    fn cells(self) -> [String; 7] {
        let shown = |value: Option<f64>| value.map_or_else(|| "–".to_owned(), |value| self.unit.show(value));
        let error = self.error();
        let is_met = error.map(|error| match self.target {
            Within(share) => error.abs() <= share,
            AtMost => error >= 0.0,
        });
        [
            self.label.to_owned(),
            self.source,
            shown(self.predicted),
            shown(self.measured),
            // Adding 0.0 turns -0 into +0.
            error.map_or_else(String::new, |error| format!("{:+.0} %", (error * 100.0).round() + 0.0)),
            match self.target {
                Within(share) => format!("± {}", Unit::Share.show(share)),
                AtMost => "upper bound".to_owned(),
            },
            match is_met {
                Some(true) => "met".to_owned(),
                Some(false) => "**missed**".to_owned(),
                None => "**not measured**".to_owned(),
            },
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(cores: usize) -> SampleLoad {
        let inputs = Inputs::read(inputs::DEFAULT.0, inputs::DEFAULT.1, &[]).expect("inputs");
        let measured = include_str!("../tests/measured.toml");
        SampleLoad::new(&inputs, &Measured::read("measured.toml", measured).expect("constants"), cores)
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
        assert_eq!(
            sample(2).describe(),
            "98 messages of 5 kB per second, 13.5 % of the plan's peak: 677 topics, 1,354 subscribers of 5 topics each"
        );
    }

    /// The predictions: 98 /s × 10.2 ms; × 5 kB × 2.12; × (5 kB × 1.1 + 80 B) × 6 copies; × (10.1 + 10 × 100) B.
    #[test]
    fn table_compares_predictions_with_results() {
        let results = SampleResults {
            day: "2026-12-18".to_owned(),
            commit: "0123".to_owned(),
            cores: 2,
            seconds: 100.0,
            cpu_seconds: Some(70.0),
            wan_bytes: Some(103.88e6),
            raft_bytes: Some(1e6),
            growth: Some(3e6),
            growth_forecast: Some(2e6),
            push_time: Some(0.1),
            pop_time: Some(0.02),
            visible_time: None,
        };
        let table = sample(2).table(&results);
        let rows: Vec<&str> = table.lines().skip(4).collect();
        assert_eq!(
            rows,
            [
                "| cores | cores used in total | 1 | 0.7 | +43 % | ± 30 % | **missed** |",
                "| WAN traffic | traffic between datacenters | 8.31 Mb/s | 8.31 Mb/s | +0 % | ± 20 % | met |",
                "| disk growth | storage per datacenter × 3 | 3.28 MB/s | 3 MB/s | +9 % | ± 20 % | met |",
                "| disk growth forecast | the stores' forecast in `trunkline status` | 2 MB/s | 3 MB/s | -33 % | ± 20 % | **missed** |",
                "| Raft traffic | ordering log bytes + position log bytes | 99 kB/s | 10 kB/s | +890 % | upper bound | met |",
                "| push p99 | push, measured round trips | 55 ms | 100 ms | -45 % | upper bound | **missed** |",
                "| pop p99 | pop, measured round trips | 27 ms | 20 ms | +35 % | upper bound | met |",
                "| visible p99 | visible everywhere, measured round trips | 206 ms | – |  | upper bound | **not measured** |",
            ]
        );
    }
}
