//! Checks that the generated deployment files are compatible with deploy/.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;

use clap::Parser as _;
use trunkline_capacity::{Args, run};

#[derive(clap::Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

/// Returns the output of `--emit`. It uses fixed constants, so that new measurements do not break the tests.
fn planned(platform: &str) -> String {
    let measured = "tests/measured.toml";
    let args = ["plan", "--years", "1", "--measured", measured, "--emit", platform];
    let mut out = Vec::new();
    run(&Cli::parse_from(args).args, &mut out).expect("a plan");
    String::from_utf8(out).expect("text")
}

fn deploy() -> &'static Path {
    Path::new("../deploy")
}

fn read(file: &str) -> String {
    fs::read_to_string(deploy().join(file)).expect(file)
}

/// Returns the first number after `key` in the text that follows `line`.
fn after(text: &str, line: &str, key: &str) -> Option<u32> {
    let (_, section) = text.split_once(&format!("\n{line}\n"))?;
    let (_, value) = section.split_once(key)?;
    value.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the value that `component` sets at `path` for a workload.
fn patched(component: &str, [kind, name]: [&str; 2], path: &str) -> Option<u32> {
    let target = format!("  - target: {{ kind: {kind}, name: {name} }}");
    after(component, &target, &format!("path: /spec/{path}, value: "))
}

const WORKLOADS: [[&str; 2]; 5] = [
    ["Deployment", "push"],
    ["StatefulSet", "pop"],
    ["StatefulSet", "message-id"],
    ["StatefulSet", "subscription-position"],
    ["StatefulSet", "message-store"],
];
const STORE: [&str; 2] = WORKLOADS[4];
const MEMORY: &str = "template/spec/containers/0/resources/limits/memory";
const DISK: &str = "volumeClaimTemplates/0/spec/resources/requests/storage";

#[test]
fn component_patches_existing_workloads() {
    let component = planned("kubernetes");
    assert_eq!(component.matches("- target: ").count(), WORKLOADS.len());
    for workload in WORKLOADS {
        let [kind, name] = workload;
        let manifest = read(&format!("kubernetes/base/{name}.yaml"));
        assert!(manifest.contains(&format!("\nkind: {kind}\nmetadata: {{ name: {name} }}\n")), "{manifest}");
        assert!(patched(&component, workload, "replicas").is_some_and(|count| count >= 3), "{component}");
    }
    assert_eq!(patched(&component, STORE, "replicas"), Some(18));
}

#[test]
fn resources_match_deploy() {
    let (component, nodes) = (planned("kubernetes"), read("compose/nodes.yml"));
    for workload in WORKLOADS.into_iter().filter(|workload| *workload != STORE) {
        let memory = patched(&component, workload, MEMORY);
        assert!(memory.is_some(), "{component}");
        assert_eq!(memory, after(&nodes, &format!("  {}:", workload[1]), "mem_limit: "), "{workload:?}");
    }
    let minimum = after(&read("kubernetes/base/message-id.yaml"), "  volumeClaimTemplates:", "storage: ");
    assert_eq!(patched(&component, WORKLOADS[2], DISK), minimum, "its entries alone need less");
}

/// The cache is 1.39 GB of filters plus the default 0.5 GiB, so a store needs 2 GiB more than nodes.yml gives
/// it.
#[test]
fn store_cache_fits_filters() {
    let (component, nodes) = (planned("kubernetes"), read("compose/nodes.yml"));
    assert!(component.contains("args/-, value: storage.block-cache=2GiB }"), "{component}");
    assert_eq!(patched(&component, STORE, MEMORY), Some(8));
    assert_eq!(after(&nodes, "  message-store:", "mem_limit: "), Some(6));
    let planned = planned("compose");
    let last = "  nyc-message-store-18:";
    assert_eq!(after(&planned, last, "--set storage.block-cache="), Some(2), "{planned}");
    assert_eq!(after(&planned, last, "mem_limit: "), Some(8));
    let command = nodes.lines().find(|line| line.contains("serve message-store")).expect("a command");
    assert!(planned.contains(&format!("{command} --set ")), "{command} is said once more, with the cache");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let from = entry.expect("an entry").path();
        let to = to.join(from.file_name().expect("a name"));
        if from.is_dir() { copy(&from, &to) } else { fs::copy(&from, &to).map(drop).expect("copied") }
    }
}

/// Follows the instructions at the top of the generated component.
#[test]
fn kustomize_accepts_component() {
    let directory = tempfile::tempdir().expect("a directory");
    let kubernetes = directory.path().join("kubernetes");
    copy(&deploy().join("kubernetes"), &kubernetes);
    copy(&deploy().join("compose/config"), &directory.path().join("compose/config"));
    fs::create_dir(kubernetes.join("planned")).expect("a directory");
    fs::write(kubernetes.join("planned/kustomization.yaml"), planned("kubernetes")).expect("written");
    let datacenter = kubernetes.join("nyc/kustomization.yaml");
    let text = fs::read_to_string(&datacenter).expect("a datacenter");
    let with = text.replace("  - ../settings\n", "  - ../settings\n  - ../planned\n");
    assert_ne!(with, text);
    fs::write(&datacenter, with).expect("written");
    let rendered = match Command::new("kubectl").arg("kustomize").arg(kubernetes.join("nyc")).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => return, // Where it is not installed.
        rendered => rendered.expect("it runs"),
    };
    let stderr = String::from_utf8_lossy(&rendered.stderr);
    assert!(rendered.status.success(), "{stderr}");
    let text = String::from_utf8(rendered.stdout).expect("text");
    let store = text.split("\n---\n").find(|part| {
        part.contains("\nkind: StatefulSet\n") && part.contains("\n  name: nyc-message-store\n")
    });
    let store = store.expect("stores");
    let class = "storageClassName: nyc-trunkline-hdd";
    for line in
        ["  replicas: 18\n", "- storage.block-cache=2GiB\n", "memory: 8Gi\n", "storage: 3348Gi\n", class]
    {
        assert!(store.contains(line), "{line:?} is not in\n{store}");
    }
    assert!(text.contains("\n  name: nyc-trunkline-hdd\n"), "a class of that name is there");
}

/// The file in deploy/compose has fewer nodes, and some of them are only in its larger profile.
#[test]
fn compose_output_contains_deployed_file() {
    let (planned, deployed) = (planned("compose"), read("compose/nyc.yml"));
    let mut lines = planned.lines();
    for line in deployed.lines().filter(|line| !line.starts_with('#') && !line.contains("profiles: ")) {
        assert!(
            lines.any(|planned| planned == line),
            "{line:?} is not there, or not in its place:\n{planned}"
        );
    }
    assert!(planned.contains("\n  nyc-message-store-18:\n") && !planned.contains("nyc-message-store-19"));
}
