//! Python clients: docs/python_client.py, made from server reflection alone, and examples/worker.py with generated stubs.

use std::path::{Path, PathBuf};
use std::process::Command;

use trunkline_integration::{Dev, skip};

const ROOT: &str = "../..";
const PACKAGES: [&str; 4] = ["grpcio", "grpcio-reflection", "grpcio-tools", "googleapis-common-protos"];

/// A Python with grpcio: the one at hand if it has it, else one of its own; `None` where neither can be had.
fn python(folder: &Path) -> Option<PathBuf> {
    let has_grpc = |python: &Path| {
        let import = "import google.rpc.status_pb2, grpc, grpc_reflection.v1alpha, grpc_tools";
        Command::new(python).args(["-c", import]).output().is_ok_and(|output| output.status.success())
    };
    let at_hand = PathBuf::from("python3");
    if has_grpc(&at_hand) {
        return Some(at_hand);
    }
    let run = |program: &Path, args: &[&str]| {
        Command::new(program).args(args).output().is_ok_and(|output| output.status.success())
    };
    let venv = folder.join("venv");
    let python = venv.join("bin/python");
    let install = ["-m", "pip", "install", "--quiet", "--timeout", "20", "--retries", "1"];
    let made = run(&at_hand, &["-m", "venv", &venv.display().to_string()])
        && run(&python, &[&install[..], &PACKAGES].concat());
    (made && has_grpc(&python)).then_some(python)
}

/// What a successful command has printed.
fn output(command: &mut Command) -> String {
    let output = command.current_dir(ROOT).output().expect("python can be run");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}{err}");
    out.into_owned()
}

/// As the head of examples/worker.py says.
fn make_stubs(python: &Path, stubs: &Path) {
    std::fs::create_dir(stubs).expect("a new directory");
    let api = ["message", "pop", "push", "topic"].map(|file| format!("proto/trunkline/v1/{file}.proto"));
    let into = ["--python_out", "--grpc_python_out"].map(|kind| format!("{kind}={}", stubs.display()));
    output(Command::new(python).args(["-m", "grpc_tools.protoc", "-I", "proto"]).args(into).args(api));
}

#[tokio::test]
async fn python_clients_made_from_reflection_and_from_generated_stubs_do_their_work() {
    let mut dev = Dev::start("none").await;
    let Some(python) = python(dev.directory()) else {
        skip("no Python with grpcio, and pip does not reach one");
        dev.stop().await;
        return;
    };
    let address = dev.at("mci").address();
    let out = output(Command::new(&python).args(["docs/python_client.py", address]));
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
