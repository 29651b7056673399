//! The measured performance constants in `measured.toml`, and their derivation from the results of `make
//! bench`.

use std::fmt::Write as _;

use serde_json::Value;

use crate::document::Document;
use crate::error::PlanError;
use crate::term::Term;
use crate::unit::Unit;

pub(crate) const DEFAULT: (&str, &str) = ("capacity/measured.toml", include_str!("../measured.toml"));

/// The constants of `measured.toml`, which describes each of them. Latencies were measured with a saturated
/// CPU.
#[derive(Clone, Debug)]
pub struct Measured {
    pub(crate) cpu_per_push: Term,
    pub(crate) cpu_per_pop: Term,
    pub(crate) cluster_memory: Term,
    pub(crate) fsync: Term,
    pub(crate) push_time: Term,
    pub(crate) pop_time: Term,
    pub(crate) visible_time: Term,
    pub(crate) ordered_time: Term,
    pub(crate) push_rate: Term,
    pub(crate) pops_per_core: Term,
    pub(crate) raft_per_message: Term,
    pub(crate) positions_per_pop: Term,
    pub(crate) wan_per_payload: Term,
    pub(crate) disk_per_payload: Term,
}

/// The definition of one constant: the benchmark cases that it needs, and how to compute it from them.
struct Constant {
    name: &'static str,
    description: &'static str,
    unit: Unit,
    cases: &'static [&'static str],
    compute: fn(&[&Value]) -> Option<f64>,
}

/// Returns an entry of the first case's `values`.
fn value(cases: &[&Value], name: &str) -> Option<f64> {
    cases.first()?.get("values")?.get(name)?.as_f64()
}

const CONSTANTS: [Constant; 14] = [
    Constant {
        name: "cpu-per-push",
        description: "CPU time of the whole cluster per message, without subscribers",
        unit: Unit::Time,
        cases: &["light-unpopped"],
        compute: |cases| Some(value(cases, "cpu_us_per_message")? * 1e-6),
    },
    Constant {
        name: "cpu-per-pop",
        description: "additional CPU time per delivery",
        unit: Unit::Time,
        cases: &["light", "light-unpopped"],
        compute: |cases| {
            let added = value(cases, "cpu_us_per_message")? - value(&cases[1..], "cpu_us_per_message")?;
            Some(added * 1e-6 * value(cases, "acked")? / value(cases, "popped")?)
        },
    },
    Constant {
        name: "cluster-memory",
        description: "memory of the whole cluster under load; an upper bound for one process, excluding its caches",
        unit: Unit::Bytes,
        cases: &["local-real"],
        compute: |cases| value(cases, "resident_bytes"),
    },
    Constant {
        name: "fsync",
        description: "median time to append 5 kB and fsync it",
        unit: Unit::Time,
        cases: &["local-real"],
        compute: |cases| Some(value(cases, "disk_append_fsync_p50_ms")? * 1e-3),
    },
    Constant {
        name: "push-time",
        description: "p99 latency of LOCAL pushes",
        unit: Unit::Time,
        cases: &["local-real"],
        compute: |cases| Some(value(cases, "push_p99_ms")? * 1e-3),
    },
    Constant {
        name: "pop-time",
        description: "p99 latency of pops",
        unit: Unit::Time,
        cases: &["local-real"],
        compute: |cases| Some(value(cases, "pop_p99_ms")? * 1e-3),
    },
    Constant {
        name: "visible-time",
        description: "p99 time until a message is readable in the farthest datacenter, with the measured round trips",
        unit: Unit::Time,
        cases: &["local-real"],
        compute: |cases| Some(value(cases, "visible_p99_ms")? * 1e-3),
    },
    Constant {
        name: "ordered-time",
        description: "p99 latency of ORDERED pushes, with round trips of 150 ms",
        unit: Unit::Time,
        cases: &["ordered-150ms"],
        compute: |cases| Some(value(cases, "push_p99_ms")? * 1e-3),
    },
    Constant {
        name: "push-rate",
        description: "maximum rate at which messages of 5 kB are stored on all six replicas",
        unit: Unit::PerSecond,
        cases: &["unthrottled"],
        compute: |cases| value(cases, "replicated_rate"),
    },
    Constant {
        name: "pops-per-core",
        description: "messages popped per second and core, at the maximum push rate",
        unit: Unit::PerSecond,
        cases: &["unthrottled-popped"],
        compute: |cases| Some(value(cases, "popped_rate")? / cases.first()?.get("cores")?.as_f64()?),
    },
    Constant {
        name: "raft-per-message",
        description: "bytes of ordering entries per message, with 5,000 topics",
        unit: Unit::Bytes,
        cases: &["raft-5000-topics"],
        compute: |cases| value(cases, "raft_per_message"),
    },
    Constant {
        name: "positions-per-pop",
        description: "bytes of position entries per message popped, with ten subscriptions per topic",
        unit: Unit::Bytes,
        cases: &["subscriptions"],
        compute: |cases| value(cases, "positions_per_pop"),
    },
    Constant {
        name: "wan-per-payload",
        description: "total WAN bytes between three datacenters per payload byte",
        unit: Unit::Factor,
        cases: &["local-real"],
        compute: |cases| value(cases, "wan_per_payload"),
    },
    Constant {
        name: "disk-per-payload",
        description: "disk bytes of a store per payload byte",
        unit: Unit::Factor,
        cases: &["start"],
        compute: |cases| value(cases, "disk_per_payload"),
    },
];

impl Measured {
    /// Parses `text`, the contents of `file`.
    ///
    /// # Errors
    /// Returns [`PlanError::Input`] with the file, the key and the expected value.
    pub fn read(file: &str, text: &str) -> Result<Self, PlanError> {
        let mut document = Document::parse(file, text)?;
        let mut constant = |name: &str| {
            let definition =
                CONSTANTS.iter().find(|constant| constant.name == name).expect("the constant is defined");
            for key in ["description", "date", "machine", "run"] {
                document.text(&format!("{name}.{key}"));
            }
            document.named(&format!("{name}.value"), &name.replace('-', " "), definition.unit)
        };
        let measured = Self {
            cpu_per_push: constant("cpu-per-push"),
            cpu_per_pop: constant("cpu-per-pop"),
            cluster_memory: constant("cluster-memory"),
            fsync: constant("fsync"),
            push_time: constant("push-time"),
            pop_time: constant("pop-time"),
            visible_time: constant("visible-time"),
            ordered_time: constant("ordered-time"),
            push_rate: constant("push-rate"),
            pops_per_core: constant("pops-per-core"),
            raft_per_message: constant("raft-per-message"),
            positions_per_pop: constant("positions-per-pop"),
            wan_per_payload: constant("wan-per-payload"),
            disk_per_payload: constant("disk-per-payload"),
        };
        document.finish()?;
        Ok(measured)
    }
}

/// Generates `measured.toml` from the JSON results of `make bench`. `machine` describes the
/// benchmark machine and defaults to its number of cores.
///
/// # Errors
/// Fails if the results are not JSON, or lack a required case or value.
pub(crate) fn from_results(file: &str, results: &str, machine: Option<&str>) -> Result<String, PlanError> {
    let invalid = |message: String| PlanError::Input(format!("{file}: {message}"));
    let results: Value = serde_json::from_str(results)
        .map_err(|error| invalid(format!("is not a results file of `make bench`: {error}")))?;
    let mut text = String::from(
        "# Generated by `make plan ARGS=measure` from benchmark results. Three datacenters shared one machine.\n",
    );
    for Constant { name, description, unit, cases, compute: of } in CONSTANTS {
        let missing = || {
            let cases = cases.join(",");
            invalid(format!(
                "the results have no value for {name}, expected a run of `make bench CASES={cases}`"
            ))
        };
        let find_case = |case: &&str| results.get(case);
        let runs = cases.iter().map(find_case).collect::<Option<Vec<_>>>().ok_or_else(missing)?;
        let value = of(&runs).and_then(|value| unit.validate(value)).ok_or_else(missing)?;
        let (case, run) = (cases[0], runs[0]);
        let field = |key: &str| run.get(key).and_then(Value::as_str).unwrap_or("unknown");
        let (date, commit) = (field("date").split('T').next().unwrap_or_default(), field("commit"));
        let cores = run.get("cores").and_then(Value::as_u64).unwrap_or_default();
        let machine = machine.map_or_else(|| format!("{cores} cores"), str::to_owned);
        let run = format!("{case} at {}", commit.get(..12).unwrap_or(commit));
        let shown = if unit == Unit::Factor { unit.show(value) } else { format!("{:?}", unit.show(value)) };
        let _ = write!(
            text,
            "\n[{name}]\nvalue = {shown}\ndescription = {description:?}\ndate = {date:?}\nmachine = {machine:?}\nrun = {run:?}\n"
        );
    }
    Ok(text)
}
