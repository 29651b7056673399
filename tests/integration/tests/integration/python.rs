//! Python clients: examples/reflection_client.py, made from server reflection alone, and examples/worker.py with generated stubs.

use std::path::{Path, PathBuf};
use std::process::Command;

use trunkline_integration::{Dev, skip};

const ROOT: &str = "../..";

/// Returns the Python of the API suite, which has grpcio, or `None` if it cannot be installed.
fn python() -> Option<PathBuf> {
    let output = Command::new(Path::new(ROOT).join("tests/python-env")).arg("api").output().ok()?;
    let environment = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| Path::new(environment.trim_end()).join("bin/python"))
}

/// Runs `command`, asserts that it succeeds, and returns its standard output.
fn output(command: &mut Command) -> String {
    let output = command.current_dir(ROOT).output().expect("python can be run");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
    out.into_owned()
}

/// Generates the stubs as described at the top of examples/worker.py.
fn make_stubs(python: &Path, stubs: &Path) {
    std::fs::create_dir(stubs).expect("a new directory");
    let api = ["message", "pop", "push", "topic"].map(|file| format!("proto/trunkline/v1/{file}.proto"));
    let into = ["--python_out", "--grpc_python_out"].map(|kind| format!("{kind}={}", stubs.display()));
    output(Command::new(python).args(["-m", "grpc_tools.protoc", "-I", "proto"]).args(into).args(api));
}

#[tokio::test]
async fn python_example_clients_work() {
    let mut dev = Dev::start("none").await;
    let Some(python) = python() else {
        skip("`tests/python-env api` cannot install grpcio");
        dev.stop().await;
        return;
    };
    let address = dev.at("mci").address();
    let out = output(Command::new(&python).args(["examples/reflection_client.py", address]));
    for line in ["receipt: ", "message 1 says hello from Python", "topics: greetings"] {
        assert!(out.contains(line), "{line:?} is not in {out}");
    }
    let stubs = dev.directory().join("stubs");
    make_stubs(&python, &stubs);
    let out = output(Command::new(&python).env("PYTHONPATH", &stubs).args(["examples/worker.py", address]));
    let mut lines: Vec<&str> = out.lines().collect();
    lines.sort_unstable();
    let expected = [
        "order 1 done at attempt 1",
        "order 2 done at attempt 1",
        "order 3 cannot be done now",
        "order 3 done at attempt 2",
        "order 4 done at attempt 1",
        "order 5 done at attempt 1",
    ];
    assert_eq!(lines, expected);
    dev.stop().await;
}
