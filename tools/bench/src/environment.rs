//! Connects the load generator to the real network, the standard streams and signals.

use std::io::{self, IsTerminal as _};

use tokio::signal::unix::{SignalKind, signal};
use trunkline_cli::bench::Interrupted;
use trunkline_cli::{Context, Failure};
use trunkline_ports::Network;
use trunkline_runtime::OsProcess;
use trunkline_transport::GrpcTransport;

/// Returns the context of this process. Must be called inside the Tokio runtime.
pub(crate) fn context() -> Context {
    let process = OsProcess::new(|_| std::process::abort()).process();
    Context {
        network: Network::new(GrpcTransport::new(process.clone())),
        process,
        stdout: Box::new(io::stdout()),
        stderr: Box::new(io::stderr()),
        stdin: None,
        stdin_is_terminal: false,
        interactive: io::stderr().is_terminal(),
        commit: "unknown".to_owned(),
        interrupted: Box::new(interrupted),
    }
}

/// Resolves on the first SIGINT or SIGTERM.
fn interrupted() -> Interrupted {
    let listen = |kind| signal(kind).expect("signal handlers can be installed inside the runtime");
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt()), listen(SignalKind::terminate()));
    Box::pin(async move {
        tokio::select! {
            biased;
            _ = interrupt.recv() => (),
            _ = terminate.recv() => (),
        }
    })
}

/// Runs `work` to completion, or fails as soon as `interrupted` resolves.
pub(crate) async fn unless_interrupted<T>(
    interrupted: &mut Interrupted,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        () = &mut *interrupted => Err(Failure::Interrupted),
        result = work => Ok(result),
    }
}
