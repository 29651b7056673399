//! Fuzz targets for every RPC, for the HTTP API, for Kafka's requests and for the decoders of stored bytes.
//! docs/internals/testing.md describes how to run them.
//!
//! Starting a cluster takes as long as hundreds of calls, so the cases of a [`Batch`] share one. A fault can therefore
//! depend on earlier cases, and is reproduced by [`replay`]ing its batch.

mod decoders;
mod disk;
mod http_api;
mod input;
mod kafka;
mod samples;
mod schema;
mod session;
mod tap;
#[cfg(test)]
mod tests;
mod workload;

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::{LazyLock, Once};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::runtime::Runtime;

use crate::input::Input;
use crate::session::{RECORDING, Session};
use crate::tap::Tap;

/// The number of cases that share a cluster.
pub const BATCH_CASES: usize = 500;

/// The code that a case exercises.
#[derive(Clone, Copy, Debug)]
pub struct Target(Kind);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Public,
    Http,
    Internal,
    Traffic,
    WithoutCluster(fn(&mut Input<'_>)),
}

impl Target {
    /// Returns the target with this name, which is also the name of its file in `corpus/`.
    pub fn named(name: &str) -> Option<Self> {
        Some(Self(match name {
            "public" => Kind::Public,
            "http" => Kind::Http,
            "internal" => Kind::Internal,
            "traffic" => Kind::Traffic,
            "kafka" => Kind::WithoutCluster(kafka::request),
            "disk" => Kind::WithoutCluster(disk::run),
            "ordering-log" => Kind::WithoutCluster(decoders::ordering_log),
            "position-log" => Kind::WithoutCluster(decoders::position_log),
            "cluster-map" => Kind::WithoutCluster(decoders::cluster_map),
            "map-file" => Kind::WithoutCluster(decoders::map_file),
            "state-files" => Kind::WithoutCluster(decoders::state_files),
            "tokens" => Kind::WithoutCluster(decoders::tokens),
            "record-batch" => Kind::WithoutCluster(decoders::record_batch),
            _ => return None,
        }))
    }
}

/// A panic, a node that stopped, or a cluster that no longer delivers messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// `file:line:column` of the panic or of the failed check.
    pub location: String,
    /// The message of the panic or of the failed check.
    pub message: String,
}

/// Consecutive cases of one target. It must not be used after a fault.
pub struct Batch {
    kind: Kind,
    cluster: Option<(Session, Runtime)>,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.kind.fmt(f)
    }
}

impl Batch {
    /// Creates a batch. Its cluster, if the target needs one, starts with the first case.
    pub fn new(target: Target) -> Self {
        Self { kind: target.0, cluster: None }
    }

    /// Runs one case.
    ///
    /// # Errors
    /// The first fault that occurred.
    pub fn run(&mut self, case: &[u8]) -> Result<(), Fault> {
        let (input, kind) = (&mut Input(case), self.kind);
        catch(|| {
            // Recording needs a runtime of its own, so it cannot start inside a case.
            LazyLock::force(&RECORDING);
            match kind {
                Kind::WithoutCluster(run) => run(input),
                Kind::Public => self.with_cluster(async |session| session.call(true, input).await),
                Kind::Http => self.with_cluster(async |session| session.request(input).await),
                Kind::Internal => self.with_cluster(async |session| session.call(false, input).await),
                Kind::Traffic => self.with_cluster(async |session| session.tamper(input).await),
            }
        })
    }

    /// Lets time pass and restarts every node.
    ///
    /// # Errors
    /// The first fault that occurred.
    pub fn finish(&mut self) -> Result<(), Fault> {
        if self.cluster.is_none() {
            return Ok(());
        }
        let peers_lie = self.peers_lie();
        catch(|| self.with_cluster(async |session| session.finish(peers_lie).await))
    }

    fn peers_lie(&self) -> bool {
        !matches!(self.kind, Kind::Public | Kind::Http)
    }

    fn with_cluster(&mut self, work: impl AsyncFnOnce(&mut Session)) {
        let peers_lie = self.peers_lie();
        let (session, runtime) = self.cluster.get_or_insert_with(|| {
            let runtime = session::runtime();
            (runtime.block_on(Session::start(Tap::default())), runtime)
        });
        runtime.block_on(work(session));
        if !session.is_whole(peers_lie) {
            self.stop();
        }
    }

    fn stop(&mut self) {
        if let Some((session, runtime)) = self.cluster.take() {
            runtime.block_on(async { drop(session) });
        }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs `cases` in batches.
///
/// # Errors
/// The first fault that occurred.
pub fn replay(target: Target, cases: &[Vec<u8>]) -> Result<(), Fault> {
    cases.chunks(BATCH_CASES).try_for_each(|cases| {
        let mut batch = Batch::new(target);
        cases.iter().try_for_each(|case| batch.run(case))?;
        batch.finish()
    })
}

/// Returns a case as one line of a corpus file: base64 and a line break.
pub fn to_line(case: &[u8]) -> String {
    STANDARD.encode(case) + "\n"
}

/// Returns the cases of a corpus file.
///
/// # Panics
/// If a line is not base64.
pub fn from_lines(text: &str) -> Vec<Vec<u8>> {
    text.lines().map(|line| STANDARD.decode(line).expect("a case is base64")).collect()
}

thread_local! {
    /// `Some` while [`catch`] runs on this thread.
    static PANICS: RefCell<Option<Vec<Fault>>> = const { RefCell::new(None) };
}

/// Runs `work` and returns its first panic. That includes panics in tasks, which do not unwind into `work`.
fn catch(work: impl FnOnce()) -> Result<(), Fault> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let location = panic.location().map(ToString::to_string).unwrap_or_default();
            let message = panic.payload_as_str().unwrap_or_default().to_owned();
            let caught = PANICS
                .with_borrow_mut(|panics| panics.as_mut().map(|all| all.push(Fault { location, message })));
            if caught.is_none() || std::env::var_os("RUST_BACKTRACE").is_some() {
                print(panic);
            }
        }));
    });
    PANICS.set(Some(Vec::new()));
    let _ = panic::catch_unwind(AssertUnwindSafe(work));
    PANICS.take().into_iter().flatten().next().map_or(Ok(()), Err)
}
