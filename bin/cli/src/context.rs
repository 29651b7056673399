//! The environment of a command: the network and the standard streams.

use std::fmt;
use std::io::BufRead;
use std::time::Duration;

use futures::future::BoxFuture;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use trunkline_channel::GrpcTransport;
use trunkline_client::{Client, Options, TraceContext};
use trunkline_rpc::{Network, Process};
use trunkline_types::SupportedVersions;

use crate::args::{CompressionArg, Connection, CredentialArgs};
use crate::failure::{CUT_OFF, Failure};
use crate::printer::Printer;

/// The I/O resources of a command. The binary supplies real ones, and tests supply buffers and a simulated
/// network.
pub struct Context {
    /// The network of commands without credentials. Use [`Context::network_for`].
    pub network: Network,
    /// Task spawning, the wall clock and randomness.
    pub process: Process,
    /// Standard output and standard error.
    pub out: Printer,
    /// Standard input. The command that reads it takes it.
    pub stdin: Option<Box<dyn BufRead + Send>>,
    /// Whether standard input is a terminal, on which the user can answer a question.
    pub stdin_is_terminal: bool,
    /// Whether standard error is a terminal, on which progress bars can be drawn.
    pub interactive: bool,
    /// The git commit that the program was built from, or "unknown".
    pub commit: String,
    /// The feature versions that the program supports.
    pub supported: SupportedVersions,
    /// Installs a signal handler for a command that needs to clean up. After the call, the first Ctrl-C or
    /// SIGTERM resolves the returned future instead of ending the process.
    pub interrupted: Box<dyn Fn() -> BoxFuture<'static, ()> + Send>,
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Context")
    }
}

impl Context {
    /// Returns a network that connects with `credentials`. Unless they are empty, it opens its own connections.
    ///
    /// # Errors
    /// Fails if the credentials cannot be loaded.
    pub fn network_for(&self, credentials: &CredentialArgs) -> Result<Network, Failure> {
        let credentials = credentials.credentials();
        if credentials.is_empty() {
            return Ok(self.network.clone());
        }
        let transport = GrpcTransport::new(self.process.clone()).with_credentials(&credentials);
        transport.map(Network::new).map_err(|error| Failure::Usage(error.to_string()))
    }

    /// Returns a client of the cluster that `connection` selects.
    ///
    /// # Errors
    /// Fails if `connection` selects a datacenter that has no endpoint, or if its credentials cannot be loaded.
    pub fn client(&self, connection: &Connection) -> Result<Client, Failure> {
        self.client_over(self.network_for(&connection.credentials)?, connection)
    }

    /// Like [`Self::client`], for a command that makes other calls over the same `network`.
    pub(crate) fn client_over(&self, network: Network, connection: &Connection) -> Result<Client, Failure> {
        // Only benchmarks push with this client, and a resend would hide the loss of a message from them.
        self.build_client(network, connection, Options { resend_bytes_max: 0, ..Options::default() })
    }

    /// Like [`Self::client`], but the client compresses its pushes, and keeps their messages until they have IDs.
    pub(crate) fn compressing_client(
        &self,
        connection: &Connection,
        algorithm: CompressionArg,
    ) -> Result<Client, Failure> {
        let options = Options { compression: algorithm.into(), ..Options::default() };
        self.build_client(self.network_for(&connection.credentials)?, connection, options)
    }

    fn build_client(
        &self,
        network: Network,
        connection: &Connection,
        options: Options,
    ) -> Result<Client, Failure> {
        // Commands stream a large payload, or show its size.
        let options =
            Options { fail_without_server: !connection.wait_for_server, download_payloads: false, ..options };
        // The other datacenters must not keep the client retrying. For an unknown name, `only` returns the error.
        let endpoints = connection.selected_endpoints().unwrap_or_else(|_| connection.endpoints.clone());
        let client = Client::with_network(network, self.process.clone(), &endpoints, options);
        let trace = connection.traceparent.as_deref().and_then(TraceContext::parse);
        let trace = trace.map(|trace| trace.with_state(connection.tracestate.as_deref()));
        let client = client.traced_by(move || trace.clone());
        match &connection.datacenter {
            Some(datacenter) => Ok(client.only(datacenter)?),
            None => Ok(client),
        }
    }

    /// Returns a progress bar for a task of length `duration`. Its position is in milliseconds. It is hidden
    /// unless standard error is a terminal.
    pub fn progress_bar(&self, duration: Duration) -> ProgressBar {
        let target =
            if self.interactive { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let bar = ProgressBar::with_draw_target(Some(millis), target);
        let style = ProgressStyle::with_template("{bar:30} {elapsed_precise}  {msg}");
        bar.set_style(style.expect("a valid template"));
        bar
    }

    /// Prints a warning, a hint or a line of progress to standard error.
    pub fn note(&mut self, text: &str) {
        self.out.note(text);
    }

    /// Prints a warning if a result comes from a datacenter that is cut off.
    pub(crate) fn warn_if_cut_off(&mut self, is_cut_off: bool) {
        if is_cut_off {
            self.note(&format!("warning: {CUT_OFF}"));
        }
    }
}

/// Test contexts that write to buffers and use a simulated network.
#[cfg(test)]
pub(crate) mod testing {
    use std::io::{self, Write};
    use std::sync::{Arc, Mutex};

    use trunkline_testkit::{Random, SimulatedNetwork};

    use super::{Context, Printer, SupportedVersions};

    #[derive(Clone, Debug, Default)]
    pub(crate) struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("not poisoned").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    pub(crate) fn text(buffer: &Buffer) -> String {
        String::from_utf8(buffer.0.lock().expect("not poisoned").clone()).expect("text")
    }

    /// Returns a context on a network without servers, and its standard output.
    pub(crate) fn buffered(json: bool) -> (Context, Buffer) {
        let (context, out, _) = on(&SimulatedNetwork::new(&Random::new(1)), json);
        (context, out)
    }

    /// Returns a context on `network`, its standard output and its standard error.
    pub(crate) fn on(network: &SimulatedNetwork, json: bool) -> (Context, Buffer, Buffer) {
        let process = network.process("cli", &"nyc".into());
        let (out, err) = (Buffer::default(), Buffer::default());
        let context = Context {
            network: network.network(&process),
            process: process.process(),
            out: Printer::new(out.clone(), err.clone(), json),
            stdin: None,
            stdin_is_terminal: false,
            interactive: false,
            commit: "unknown".to_owned(),
            supported: SupportedVersions::RELEASE,
            interrupted: Box::new(|| Box::pin(std::future::pending())),
        };
        (context, out, err)
    }
}
