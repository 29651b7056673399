//! Tests the `plan` command from its arguments to its output.

use std::fs;
use std::path::Path;

use clap::Parser as _;
use trunkline_capacity::{Args, PlanError, run};

#[derive(clap::Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

fn plan(words: &str) -> Result<String, PlanError> {
    let words = Cli::parse_from(std::iter::once("plan").chain(words.split_whitespace()));
    let mut out = Vec::new();
    run(&words.args, &mut out).map(|()| String::from_utf8(out).expect("text"))
}

fn root() -> &'static Path {
    Path::new("..")
}

#[test]
fn default_output_shows_both_models() {
    let text = plan("--years 1").expect("a plan");
    let machines = text.lines().find(|line| line.trim_start().starts_with("machines  ")).expect("a line");
    let counts: Vec<_> = machines.split_whitespace().collect();
    let ["machines", ours, "90"] = counts[..] else { panic!("{text}") };
    assert!(text.starts_with(&format!("Trunkline needs {ours} machines")), "{text}");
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
    let (_, remedy) = text.split_once(" partitions (").expect("a remedy");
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
    let text = plan("--what-if topics=900000000,consumers=900000000").expect("a plan");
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

/// Checks the sample output in docs/capacity.md.
#[test]
fn doc_example_matches_output() {
    let page = fs::read_to_string(root().join("docs/capacity.md")).expect("the page");
    let (_, example) = page.split_once("$ make plan ARGS=\"--model reference\"\n").expect("an example");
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
