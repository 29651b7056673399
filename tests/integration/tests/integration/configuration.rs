//! Tests the precedence of settings: flags override the environment, which overrides the file.

use std::fs;

use trunkline_integration::binary::command;

const FILE: &str = r#"
    [cluster]
    seeds = ["127.0.0.1:7104"]
    [node]
    datacenter = "nyc"
    [listen]
    message-id = "127.0.0.1:7104"
"#;

/// Runs `serve`, expects it to reject the configuration, and returns the error line.
fn startup_error(environment: &[(&str, &str)], flags: &[&str]) -> String {
    let directory = tempfile::tempdir().expect("a temporary directory can be made");
    let file = directory.path().join("nyc.toml");
    fs::write(&file, FILE).expect("it can be written");
    let mut serve = command();
    serve.args(["serve", "message-id", "--config"]).arg(&file).args(flags);
    let output = serve.envs(environment.iter().copied()).output().expect("trunkline can be run");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!((output.status.code(), stderr.lines().count()), (Some(2), 1), "{stderr}");
    stderr
}

#[test]
fn flags_override_environment_overrides_file() {
    let elsewhere = ("TRUNKLINE_LISTEN__MESSAGE_ID", "0.0.0.0:7104");
    let stderr = startup_error(&[elsewhere], &[]);
    assert!(stderr.contains("listen.message-id: 0.0.0.0:7104 is not loopback"), "{stderr}");
    let stderr = startup_error(&[elsewhere, ("TRUNKLINE_NODE__INSECURE", "true")], &[]);
    assert!(stderr.contains("advertise.message-id: must be set"), "a boolean is read as one: {stderr}");
    let stderr = startup_error(&[elsewhere], &["--set", "listen.message-id=0.0.0.0:9"]);
    assert!(stderr.contains("listen.message-id: 0.0.0.0:9 is not loopback"), "{stderr}");
    let stderr = startup_error(&[("TRUNKLINE_CLUSTER__SEEDS", "[]")], &[]);
    assert!(stderr.contains("cluster.seeds: at least one is needed"), "a list is read as one: {stderr}");
}

#[test]
fn misspelled_variable_is_rejected_by_name() {
    let stderr = startup_error(&[("TRUNKLINE_LISTEN__PSUH", "127.0.0.1:1")], &[]);
    assert!(stderr.to_lowercase().contains("psuh"), "{stderr}");
}
