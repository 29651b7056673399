//! The performance targets: limits on a measured value, or on its ratio to that of another system or variant.

use trunkline_launcher::DATACENTERS;

use crate::cases::{
    ALL_PUSH, BATCHES, Case, GATEWAY, LARGE_AT_PEAK, LARGE_SATURATED, MESSAGES, MOST_PARTITIONS, NEARLY_IDLE,
    ONE_PUSHES, PARTITIONED_BATCHES, PARTITIONED_MESSAGES, SMALL_LIGHT, SMALL_SATURATED, UNCOMPRESSED,
    WITH_FSYNC, ZSTD,
};
use crate::metric::*;
use crate::results::{CaseResult, TRUNKLINE};

use Limit::{AtLeast, AtMost};

/// The last commit whose stores handled each message separately.
const BEFORE_BATCHES: &str = "baseline fb09f949";
/// The last commit without admission control.
const BEFORE_ADMISSION: &str = "baseline c8c60ad5";
const KAFKA: &str = "Kafka";

/// A limit on the median of one metric of Trunkline.
pub(crate) struct Target {
    pub(crate) metric: String,
    /// The variant of Trunkline. Empty if the case has only one.
    pub(crate) variant: &'static str,
    /// The system and the variant by whose median the value is divided.
    pub(crate) reference: Option<(&'static str, &'static str)>,
    pub(crate) limit: Limit,
}

#[derive(Clone, Copy)]
pub(crate) enum Limit {
    AtLeast(f64),
    AtMost(f64),
}

impl Target {
    /// Returns the value that is limited, or `None` if a system was not measured.
    pub(crate) fn value(&self, result: &CaseResult) -> Option<f64> {
        let median = |(system, variant): (&str, &str)| result.column(system, variant)?.median(&self.metric);
        Some(median((TRUNKLINE, self.variant))? / self.reference.map_or(Some(1.0), median)?)
    }
}

impl Limit {
    pub(crate) fn is_met_by(self, value: f64) -> bool {
        match self {
            AtLeast(limit) => value >= limit,
            AtMost(limit) => value <= limit,
        }
    }
}

/// Returns the targets of `case`. Most cases have none.
pub(crate) fn of(case: &Case) -> Vec<Target> {
    let target = |metric: &str, variant: &'static str, reference, limit| Target {
        metric: metric.to_owned(),
        variant,
        reference,
        limit,
    };
    let everywhere = |metric: &str, variant: &'static str, limit_ms: f64| {
        DATACENTERS.map(|name| target(&in_datacenter(metric, name), variant, None, AtMost(limit_ms)))
    };
    match case.name {
        "wan-150ms" => [
            target(PUSH_MIDDLE_P50, ALL_PUSH, None, AtMost(175.0)),
            target(VISIBLE_REMOTE_P50, ALL_PUSH, None, AtMost(250.0)),
        ]
        .into_iter()
        .chain(everywhere(PUSH_P50, ONE_PUSHES, 175.0))
        .chain(everywhere(CONSUMER_ACK_P50, ALL_PUSH, 180.0))
        .collect(),
        "wan-real" => vec![target(PUSH_MEAN_P50, ALL_PUSH, None, AtMost(62.0))],
        "stretched-150ms" => everywhere(OFFSET_COMMIT_P50, "", 180.0).into(),
        "full-real" => vec![
            target(CPU_PER_MESSAGE, "", Some((BEFORE_ADMISSION, "")), AtMost(0.45)),
            target(PEAK_MEMORY, "", Some((BEFORE_ADMISSION, "")), AtMost(0.5)),
            target(PUSH_P99, "", None, AtMost(500.0)),
            target(POP_P99, "", None, AtMost(500.0)),
            target(VISIBLE_P99, "", None, AtMost(1_000.0)),
            target(FAILED, "", None, AtMost(1.0)),
        ],
        "kafka" => [
            (SMALL_SATURATED, RECEIVED_RATE, (KAFKA, ""), AtLeast(1.0)),
            (SMALL_SATURATED, CPU_PER_MESSAGE, (KAFKA, ""), AtMost(1.25)),
            (LARGE_SATURATED, RECEIVED_RATE, (KAFKA, ""), AtLeast(1.0)),
            (LARGE_AT_PEAK, RECEIVE_P50, (KAFKA, WITH_FSYNC), AtMost(0.25)),
            (SMALL_LIGHT, RECEIVE_P50, (BEFORE_BATCHES, MESSAGES), AtMost(1.0)),
        ]
        .into_iter()
        .flat_map(|(load, metric, reference, limit)| {
            [MESSAGES, BATCHES].map(|variant| target(&load.name_of(metric), variant, Some(reference), limit))
        })
        .collect(),
        "kafka-api" => [
            (SMALL_SATURATED, RECEIVED_RATE, "", AtLeast(1.0)),
            (LARGE_SATURATED, RECEIVED_RATE, WITH_FSYNC, AtLeast(1.5)),
            (LARGE_AT_PEAK, RECEIVE_P99, "", AtMost(1.0)),
            (LARGE_AT_PEAK, SERVER_MEMORY, "", AtMost(0.2)),
        ]
        .map(|(load, metric, kafka, limit)| {
            target(&load.name_of(metric), GATEWAY, Some((KAFKA, kafka)), limit)
        })
        .into(),
        "partitions" => [SMALL_SATURATED, LARGE_SATURATED]
            .into_iter()
            .flat_map(|load| {
                [(PARTITIONED_MESSAGES, MESSAGES), (PARTITIONED_BATCHES, BATCHES)].map(|(many, one)| {
                    target(&load.name_of(RECEIVED_RATE), many, Some((TRUNKLINE, one)), AtLeast(0.7))
                })
            })
            // Idle partitions must cost no CPU. The margin is for the noise of such a small value.
            .chain([target(
                &NEARLY_IDLE.name_of(SERVER_CORES),
                MOST_PARTITIONS,
                Some((TRUNKLINE, MESSAGES)),
                AtMost(1.2),
            )])
            .collect(),
        "compression" => [WAN_PER_PAYLOAD, DISK_PER_PAYLOAD]
            .into_iter()
            .flat_map(|metric| {
                [TRUNKLINE, BEFORE_BATCHES]
                    .map(|system| target(metric, ZSTD, Some((system, UNCOMPRESSED)), AtMost(1.0 / 3.0)))
            })
            .collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::{self, Scenario};

    #[test]
    fn comparisons_measure_all_that_their_targets_need() {
        for case in cases::select(&[]).unwrap() {
            let Scenario::Comparison { loads, variants, .. } = case.scenario else { continue };
            for Target { metric, variant, .. } in of(case) {
                let is_kept =
                    loads.iter().any(|load| load.metrics.iter().any(|kept| load.name_of(kept) == metric));
                assert!(is_kept && variants.iter().any(|run| run.name == variant), "{variant}: {metric}");
            }
        }
    }

    #[test]
    fn variants_are_found_without_the_name_of_the_only_system() {
        let mut result = CaseResult::default();
        result.record(UNCOMPRESSED, values([(WAN_PER_PAYLOAD, 2.0)]));
        result.record(ZSTD, values([(WAN_PER_PAYLOAD, 0.5)]));
        let targets = of(cases::find("compression").unwrap());
        assert_eq!([targets[0].value(&result), targets[1].value(&result)], [Some(0.25), None]);
    }
}
