//! Tests the `plan` command from its arguments to its output.

use std::fs;
use std::path::Path;

use clap::Parser as _;
use trunkline_capacity::{Args, Output, run};

#[derive(clap::Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

fn output(words: &str) -> Result<Output, String> {
    let words = Cli::try_parse_from(std::iter::once("plan").chain(words.split_whitespace()));
    let args = words.map_err(|error| error.to_string())?.args;
    run(&args, |_, _| unreachable!("bin/trunkline tests the generated files"))
        .map_err(|error| error.to_string())
}

pub(crate) fn plan(words: &str) -> Result<String, String> {
    output(words).map(|output| output.text)
}

fn root() -> &'static Path {
    Path::new("..")
}

#[test]
fn details_show_all_three_designs() {
    let text = plan("--details --years 1").expect("a plan");
    let machines = text.lines().find(|line| line.trim_start().starts_with("machines  ")).expect("a line");
    let counts: Vec<_> = machines.split_whitespace().collect();
    let ["machines", ours, archive, "90"] = counts[..] else { panic!("{text}") };
    assert!(text.contains(&format!("Trunkline needs {ours} machines")), "{text}");
    assert!(text.contains(&format!("(--archive), it needs {archive} machines")), "{text}");
}

#[test]
fn only_small_load_fits_one_machine() {
    let fits = |words| plan(words).expect("a plan").contains("fits on one machine per datacenter");
    assert!(fits("--years 1 --what-if topics=10,consumers=10"));
    assert!(!fits("--years 1"));
}

#[test]
fn oversized_topic_is_reported() {
    let text = plan("--years 1 --what-if largest-topic=100/s").expect("a plan");
    assert!(text.contains("The data DOES NOT FIT"), "{text}");
    let (_, remedy) = text.split_once(" partitions (--what-if ").expect("a remedy");
    let (change, _) = remedy.split_once(')').expect("its end");
    let text = plan(&format!("--years 1 --what-if largest-topic=100/s,{change}")).expect("a plan");
    assert!(!text.contains("DOES NOT FIT"), "{text}");
}

#[test]
fn seed_determines_plan() {
    let with = |seed| plan(&format!("--years 50 --seed {seed}")).expect("a plan");
    assert_eq!(with(7), with(7));
    assert_ne!(with(7).replace("seed 7", ""), with(8).replace("seed 8", ""));
}

#[test]
fn huge_load_skips_failure_simulation() {
    let text = plan("--details --what-if topics=900000000,consumers=900000000").expect("a plan");
    assert!(text.contains("too many failures"), "{text}");
}

#[test]
fn output_flag_writes_all_files() {
    let directory = tempfile::tempdir().expect("a directory");
    let output = directory.path().join("plan");
    plan(&format!("--years 50 --output {}", output.display())).expect("a plan");
    let read = |name| fs::read_to_string(output.join(name)).expect(name);
    assert!(read("plan.md").contains("| machines | 90 |"));
    let json: serde_json::Value = serde_json::from_str(&read("plan.json")).expect("JSON");
    assert_eq!(json["growth"].as_array().map(Vec::len), Some(29));
    for name in ["machines.svg", "price.svg"] {
        let chart = read(name);
        assert!(chart.starts_with("<svg") && chart.contains("trunkline") && !chart.contains("NaN"), "{name}");
    }
}

#[test]
fn flags_are_shorthands_for_inputs() {
    for (flags, changes) in [
        (
            "--rate 200/s --topics 100 --subscriptions-per-topic 2.5 --message-size 1kB --retention 30d",
            "topics=100,messages-per-topic=2/s,consumers=50,size=1kB,retention=30d",
        ),
        // The total rate and the subscriptions per topic keep their defaults.
        ("--topics 500", "topics=500,messages-per-topic=100000/day,consumers=1000"),
        ("--rate 5000/day", "messages-per-topic=1/day,largest-topic=1/day"),
        ("--rate 5000/day --largest-topic 100/s", "messages-per-topic=1/day,largest-topic=100/s"),
        ("--round-trip 8ms", "measured.nyc-mci=8ms,measured.nyc-sea=8ms,measured.mci-sea=8ms"),
        ("--datacenters a,b,c --what-if measured.a-b=33ms,measured.a-c=70ms", "peak=1.25"),
    ] {
        assert_eq!(
            plan(&format!("--years 1 {flags}")),
            plan(&format!("--years 1 --what-if {changes}")),
            "{flags}"
        );
    }
}

#[test]
fn any_number_of_datacenters_has_a_finite_plan() {
    for (count, tolerance) in [
        (1, "the loss of one machine, but not of its datacenter"),
        (2, "While either datacenter is down"),
        (3, "a datacenter and of one more machine"),
        (9, "a datacenter and of one more machine"),
    ] {
        let flags = format!("--years 1 --rate 10/s --datacenters {count}");
        let text =
            plan(&flags).expect("a plan") + &plan(&format!("{flags} --model trunkline")).expect("a plan");
        assert!(
            text.contains(&format!("needs {} machines", 5 * count)) && text.contains(tolerance),
            "{text}"
        );
        assert!(!text.contains("NaN") && !text.contains("inf"), "{text}");
    }
}

#[test]
fn invalid_flags_name_the_cause() {
    for (flags, expected) in [
        ("--rate 200", "expected a rate with its unit"),
        ("--topics 0", "expected a whole number above 0"),
        ("--datacenters 0", "expected 1 to 9 datacenters"),
        ("--datacenters NYC,sea", "\"NYC\" is not a name"),
        ("--datacenters nyc,", "\"\" is not a name"),
        ("--datacenters nyc,nyc", "nyc is listed twice"),
        ("--compact", "does not fit on one machine"),
        ("--compact --details", "cannot be used with"),
        ("--emit cluster --compact", "does not fit on one machine"),
        ("--emit cluster --compact --platform compose", "--compact needs"),
        ("--emit map --platform compose", "--platform needs `--emit cluster`"),
        ("--emit inputs --rate 1/s", "takes no flag that changes them"),
        ("--emit cluster --retention 100years", "a file lists at most 1000"),
    ] {
        let error = plan(flags).expect_err(flags);
        assert!(error.contains(expected), "{flags}: {error}");
    }
}

#[test]
fn compose_warns_if_the_load_needs_several_machines() {
    let warnings =
        |load| output(&format!("--emit cluster --platform compose {load}")).expect("a plan").warnings;
    let large = warnings("--rate 20000/s --message-size 2kB --retention 3d").concat();
    assert!(large.contains("does not fit on one machine per datacenter"), "{large}");
    assert_eq!(warnings("--rate 100/s --retention 3d").concat(), "");
}

#[test]
fn compact_plan_has_one_machine_per_datacenter() {
    let [full, compact] =
        ["", "--compact"].map(|flag| output(&format!("--rate 100/s --retention 3d {flag}")).expect("a plan"));
    assert!(full.text.contains("(--compact)"), "{}", full.text);
    assert!(compact.text.contains("Trunkline needs 3 machines"), "{}", compact.text);
    let [full, compact] = [full, compact].map(|output| serde_json::to_value(output.summary).expect("JSON"));
    assert_eq!(compact["machines"], 3);
    assert!(compact["usd_per_month"].as_f64() < full["usd_per_month"].as_f64());
}

#[test]
fn file_of_an_insufficient_cluster_comes_with_a_warning() {
    let warnings = |flags| output(flags).expect("a plan").warnings.concat();
    assert_eq!(warnings("--emit cluster"), "");
    assert!(warnings("--emit cluster --largest-topic 100/s").contains("DOES NOT FIT"));
}

/// Returns `page` with the current results in its table and in its complete examples.
fn with_current_results(page: &str) -> String {
    let mut current = String::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if let Some((flags, _)) = line.strip_prefix("| `--").and_then(|rest| rest.split_once('`')) {
            let result =
                serde_json::to_value(output(&format!("--{flags}")).expect(flags).summary).expect("JSON");
            let [stores, frontends, machines] =
                ["stores_per_datacenter", "frontends_per_datacenter", "machines"].map(|key| &result[key]);
            let medium = result["store_medium"].as_str().expect("a medium").to_uppercase();
            current += &format!("| `--{flags}` | {stores} with {medium}s | {frontends} | {machines} |\n");
        } else if let Some(flags @ ("" | " --archive")) = line.strip_prefix("$ trunkline plan") {
            lines.by_ref().find(|line| *line == "```");
            current += &format!("{line}\n{}```\n", output(flags).expect("a plan").summary);
        } else {
            current += &format!("{line}\n");
        }
    }
    current
}

#[test]
fn documented_results_are_current() {
    let path = root().join("docs/capacity.md");
    let page = fs::read_to_string(&path).expect("the page");
    assert!(page.contains("\n$ trunkline plan\n") && page.contains("\n| `--"), "the page has no results");
    let current = with_current_results(&page);
    if std::env::var_os("TRUNKLINE_WRITE_REFERENCE").is_some() {
        return fs::write(&path, current).expect("written");
    }
    assert!(page == current, "docs/capacity.md is out of date; run `make reference`");
}

/// Checks the sample output in docs/capacity.md.
#[test]
fn doc_example_matches_output() {
    let page = fs::read_to_string(root().join("docs/capacity.md")).expect("the page");
    let (_, example) = page.split_once("$ trunkline plan --model reference\n").expect("an example");
    let (example, _) = example.split_once("```").expect("its end");
    let output = plan("--years 1 --model reference").expect("a plan");
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let printed: Vec<_> = output.lines().map(words).collect();
    let mut lines = example.lines().map(words).filter(|line| line != "…").peekable();
    assert!(lines.peek().is_some(), "the example is empty");
    for line in lines {
        assert!(printed.contains(&line), "{line:?} is missing from\n{output}");
    }
}
