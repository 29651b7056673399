//! Checks the numbers that the models compute.

use proptest::prelude::*;
use trunkline_capacity::{DEFAULT_INPUTS, Inputs, Layout, Measured, Plan, Worksheet};
use trunkline_types::limits;

/// Fixed constants, so that new measurements do not break the tests.
const MEASURED: &str = include_str!("../measured.toml");

pub(crate) fn plan(changes: &[String]) -> Plan {
    plan_with_years(changes, 1)
}

/// Simulates the failures of `years` years. With 0, it computes only the sizes and prices.
pub(crate) fn plan_with_years(changes: &[String], years: u32) -> Plan {
    let inputs = Inputs::read(DEFAULT_INPUTS.0, DEFAULT_INPUTS.1, changes).expect("inputs");
    let measured = Measured::read("measured.toml", MEASURED).expect("constants");
    Plan::new(&inputs, &measured, Layout::Disks, years, 1)
}

pub(crate) fn shown<'a>(sheet: &'a Worksheet, name: &str) -> &'a str {
    &sheet.get(name).unwrap_or_else(|| panic!("there is no line {name}")).shown
}

/// Checks the totals of Google's SRE Classroom exercise "Distributed PubSub", and the numbers derived from
/// them.
#[test]
fn the_reference_answer_is_reproduced() {
    let plan = plan(&[]);
    for (name, expected) in [
        ("pushed", "50,000,000 /day"),
        ("peak push rate", "723 /s"),
        ("popped", "500,000,000 /day"),
        ("storage per day", "250 GB/day"),
        ("retained storage", "25 TB"),
        ("push traffic, in and out", "30 Mb/s"),
        ("pop traffic", "300 Mb/s"),
        ("push, exercise round trips", "360 ms ≤ 500 ms"),
        ("pop, exercise round trips", "500 ms ≤ 500 ms"),
        ("machines to store it in RAM", "1,176"),
        ("machines to store it on SSD", "78"),
        ("machines to store it on HDD", "42"),
        ("push", "2"),
        ("pop", "2"),
        ("message ID", "3"),
        ("subscription position", "3"),
        ("message store", "14"),
        ("machines per datacenter", "24"),
        ("machines", "90"),
        ("random reads per disk", "138 /s > 100 /s"),
    ] {
        assert_eq!(shown(&plan.reference, name), expected, "{name}");
    }
}

#[test]
fn each_copy_has_a_store() {
    let plan = plan(&["topics=10", "consumers=10", "datacenters.copies=3"].map(str::to_owned));
    assert_eq!(shown(&plan.trunkline, "message store"), "3");
}

#[test]
fn reference_steps_sum_to_totals() {
    let plan = plan(&[]);
    for (call, total) in [("push: ", 0.36), ("pop: ", 0.5)] {
        let steps: f64 =
            plan.reference.lines().filter(|line| line.name.starts_with(call)).map(|line| line.value).sum();
        assert!((steps - total).abs() < 1e-9, "{call}{steps}");
    }
}

#[test]
fn trunkline_model_checks_additional_limits() {
    let plan = plan(&[]);
    for (name, expected) in [
        ("recent messages in memory", "1.74 GB"),
        ("loss budget", "5,000 /day"),
        ("voters left at N-2", "5 ≥ 5"),
        ("ordering entries per group", "62.5 /s"),
        ("store outage without an index copy", "30.2 min"),
        // 0.2 + 723 /s × (5 ms + 7 × 786 µs)
        ("cores used in total", "7.8"),
        // 10,000,000,000 copies × (5 kB × 1.1 + 10 B + 70 B) × 1.031 × 1.08
        ("disk space per datacenter", "62.1 TB"),
        // 62.1 TB ÷ 22 × 1.2
        ("fullest store", "3.39 TB ≤ 3.4 TB"),
        // 1.2 + 2 × 1.1
        ("write amplification", "3.4"),
        // 3.39 TB × 6 ÷ 7 days
        ("erasure transfers per store", "33.6 MB/s"),
        // 256 MiB ÷ 1,119 logs = 240 kB, in 10 ms + 1.6 ms
        ("replay throughput per store", "20.7 MB/s"),
        // 3.39 TB ÷ (150 MB/s ÷ 1.2 × 50 %)
        ("time to refill a store", "15.1 h"),
        // 3 × 0.001 × (27.2 + 2 × 30 min × 434,028 ÷ 2)
        ("lost at LOCAL", "0.202 /year ≤ 1,825,000 /year"),
        // 723 /s × 1.5 × 21.9 ms × 2.54, plus the loss at LOCAL.
        ("lost at NONE", "60.5 /year ≤ 1,825,000 /year"),
    ] {
        assert_eq!(shown(&plan.trunkline, name), expected, "{name}");
    }
    for line in plan.trunkline.lines().filter(|line| !line.name.starts_with("largest message")) {
        assert_ne!(line.holds, Some(false), "{}: {}", line.name, line.shown);
    }
    let machines = |sheet: &Worksheet| sheet.get("machines").expect("a line").value;
    assert!(machines(&plan.trunkline) < machines(&plan.reference));
}

#[test]
fn shipped_maps_have_planned_groups() {
    let plan = plan(&[]);
    let maps = [
        "compose/config/map-full",
        "compose/config/map-small",
        "examples/map",
        "systemd/map",
        "systemd/map-one",
    ];
    for (kind, default) in
        [("ordering", limits::ORDERING_GROUPS_DEFAULT), ("position", limits::POSITION_GROUPS_DEFAULT)]
    {
        let planned = shown(&plan.trunkline, &format!("{kind} groups"));
        assert_eq!(default.to_string(), planned, "the default number of {kind} groups");
        for map in maps {
            let text = std::fs::read_to_string(format!("../deploy/{map}.toml")).expect(map);
            let table: toml::Table = text.parse().expect("TOML");
            // `cluster init` runs again after an upgrade, and rejects a number that differs from the cluster's.
            assert!(!table.contains_key(&format!("{kind}-groups")), "{map} must not set the {kind} groups");
        }
    }
}

#[test]
fn tightest_limit_decides_group_count() {
    for (change, expected) in [
        ("growth-allowance=1", ["1", "1"]),
        ("messages-per-topic=1000000/day", ["16", "114"]),
        ("snapshot-max=16MB", ["8", "8"]),
        ("topics-per-group-max=10000", ["5", "2"]),
        ("subscriptions-per-group-max=100000", ["2", "5"]),
    ] {
        let sheet = plan(&[change.to_owned()]).trunkline;
        assert_eq!(
            ["ordering groups", "position groups"].map(|name| shown(&sheet, name)),
            expected,
            "{change}"
        );
    }
}

#[test]
fn messages_of_a_batch_share_its_overhead() {
    let bytes = |messages: u32| {
        let sheet = plan(&["size=100B".to_owned(), format!("messages-per-batch={messages}")]).trunkline;
        sheet.get("live bytes per message").expect("a line").value.round()
    };
    // 100 B × 1.1 + 10 B + 70 B ÷ messages
    assert_eq!([1, 10].map(bytes), [190.0, 127.0]);
}

/// Cross-checks the simulated message loss against the formulas.
#[test]
fn simulated_loss_matches_formulas() {
    let inputs = Inputs::read(DEFAULT_INPUTS.0, DEFAULT_INPUTS.1, &[]).expect("inputs");
    let measured = Measured::read("measured.toml", MEASURED).expect("constants");
    let plan = Plan::new(&inputs, &measured, Layout::Disks, 300, 1);
    let year = plan.year.expect("a year");
    let lost = |level: &str| year.losses.iter().find(|loss| loss.operation == level).expect(level).lost;
    for (level, formula) in [("push NONE", "lost at NONE"), ("push LOCAL", "lost at LOCAL")] {
        let expected = plan.trunkline.get(formula).expect("a line").value * 365.0 * 86_400.0;
        let found = lost(level);
        let margin = found.margin.expect("it happens often enough");
        assert!((found.mean - expected).abs() <= 1.5 * margin, "{level}: {found:?}, and not {expected}");
        assert!(margin < expected / 2.0, "{level}: {found:?} says little");
    }
    for level in ["push ORDERED", "push EVERYWHERE"] {
        assert_eq!(lost(level).mean, 0.0, "{level}: only where two datacenters are lost at once");
    }
    assert!((year.loss_budget - 1_825_000.0).abs() < 1.0);
}

/// Each latency is a measurement at these round trips or slower ones, plus 43.3 ms for two commits on an HDD
/// instead of an SSD. A `local` push also has 32 ms for batching.
#[test]
fn planned_latency_covers_measurements() {
    let plan = plan(&[]);
    for (name, expected) in [
        ("push, measured round trips", "130 ms ≤ 500 ms"),
        ("visible everywhere, measured round trips", "248 ms ≤ 1 s"),
        ("visible everywhere, exercise round trips", "476 ms ≤ 1 s"),
        ("push ORDERED, exercise round trips", "436 ms ≤ 500 ms"),
    ] {
        assert_eq!(shown(&plan.trunkline, name), expected, "{name}");
    }
}

/// The upload takes 96 rounds of 4 chunks, replication takes 48 rounds of 8, and each disk write takes 0.8 s.
#[test]
fn largest_message_exceeds_freshness_target() {
    let plan = plan(&[]);
    for (name, expected) in [
        ("upload of the largest message", "5 s"),
        ("largest message visible, measured round trips", "11.6 s > 1 s"),
        ("largest message visible, exercise round trips", "15.6 s > 1 s"),
    ] {
        assert_eq!(shown(&plan.trunkline, name), expected, "{name}");
    }
}

#[test]
fn formula_matches_computation() {
    let plan = plan(&[]);
    let line = plan.reference.get("machines to store it in RAM").expect("a line");
    assert_eq!(line.formula, "⌈retained storage ÷ memory⌉ × copies × datacenters");
    assert_eq!(line.substituted, "⌈25 TB ÷ 128 GB⌉ × 2 × 3");
}

/// Returns the names in `formula`, without operators and numbers.
fn names(formula: &str) -> impl Iterator<Item = &str> {
    let parts = formula.split(['×', '÷', '+', '−', '(', ')', '⌈', '⌉', ';']).map(str::trim);
    let is_name = |part: &&str| {
        let is_operator = ["", "max", "min", "round up to one digit"].contains(part);
        !is_operator && part.replace(',', "").parse::<f64>().is_err()
    };
    parts.filter(is_name)
}

/// Returns the last part of each key, spelled as in formulas.
fn keys(text: &str) -> Vec<String> {
    let before = text.lines().filter_map(|line| line.split_once(" = "));
    let sections = text.lines().filter_map(|line| line.strip_prefix('[')?.strip_suffix(']'));
    before.map(|(key, _)| key).chain(sections).map(|key| key.replace('-', " ")).collect()
}

/// Checks that every name in a formula is another line, an input key, or explained in docs/capacity.md.
#[test]
fn formula_names_are_defined() {
    let (page, plan) = (include_str!("../../../docs/capacity.md"), plan(&[]));
    let keys = [DEFAULT_INPUTS.1, MEASURED].map(keys).concat();
    for sheet in [&plan.reference, &plan.trunkline, &plan.archive] {
        for line in sheet.lines() {
            for name in names(&line.formula) {
                let is_documented = page.contains(&format!("| {name} |"));
                let is_known = sheet.get(name).is_some() || keys.iter().any(|key| key == name);
                assert!(
                    is_known || is_documented,
                    "{}: {name:?} in {:?} is undefined",
                    line.name,
                    line.formula
                );
            }
        }
    }
    assert_eq!(names("⌈a b ÷ 1,000⌉ × max (c; 2.5)").collect::<Vec<_>>(), ["a b", "c"]);
}

#[test]
fn more_topics_never_need_fewer_machines() {
    let growth = plan(&[]).growth;
    for pair in growth.windows(2) {
        assert!(pair[0].reference.machines <= pair[1].reference.machines, "{pair:?}");
        assert!(pair[0].trunkline.machines <= pair[1].trunkline.machines, "{pair:?}");
        assert!(pair[0].archive.machines <= pair[1].archive.machines, "{pair:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Increasing any input never lowers the price, even if the cheaper disk type changes.
    #[test]
    fn more_of_anything_never_costs_less(
        key in prop::sample::select(vec!["topics", "consumers", "copies", "retention", "size", "peak"]),
        less in 1_u32..1_000,
        more in 1_u32..1_000,
    ) {
        let unit = match key { "retention" => " days", "size" => " kB", _ => "" };
        let price = |value: u32| {
            let plan = plan_with_years(&[format!("{key}={value}{unit}")], 0);
            [&plan.reference, &plan.trunkline].map(|sheet| sheet.get("price").expect("a line").value)
        };
        let (before, after) = (price(less), price(less + more));
        prop_assert!(before[0] <= after[0] && before[1] <= after[1], "{key}: {before:?}, then {after:?}");
    }
}
