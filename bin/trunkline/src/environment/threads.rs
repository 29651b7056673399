//! Starts the threads that run the nodes of a process.
//!
//! Each *shard* is one thread with its own Tokio runtime. The voters have a separate runtime, so that a task that keeps a
//! shard busy cannot delay Raft's heartbeats. The main runtime keeps the signals, the admin listener and the audit log.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZero;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::sync::CancellationToken;
use trunkline_cluster::Shards;
use trunkline_ports::Load;
use trunkline_types::Role;

/// The highest value of `node.threads`.
pub(crate) const THREADS_MAX: u16 = 256;
/// The number of shards for each thread of the voters, if a process runs both.
const SHARDS_PER_VOTER_THREAD: usize = 4;
/// How long an idle thread of the blocking pool lives.
///
/// Tokio wakes idle threads in turn, so with its default of 10 s, a few reads per second keep alive all the
/// threads that a burst has started. Each holds megabytes of freed read buffers in its own mimalloc heap.
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(50);

/// Returns the number of cores that the process may use, within its affinity mask and the limit of its cgroup.
pub(crate) fn available_cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Returns the default number of shards. A quarter of the cores is left to the voters, the disk writers and the kernel.
pub(crate) fn default_shards(cores: usize) -> usize {
    (cores * 3 / 4).clamp(1, THREADS_MAX.into())
}

/// Builds a runtime with the settings that all runtimes of the process share.
pub(crate) fn build_runtime(builder: &mut Builder) -> io::Result<Runtime> {
    builder.thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE).enable_all().build()
}

/// The running threads. Dropping it ends their tasks, and waits for them to exit.
#[derive(Debug, Default)]
pub(crate) struct Threads {
    runtimes: Arc<Runtimes>,
    stop: CancellationToken,
    threads: Vec<JoinHandle<()>>,
}

/// Assigns the threads to the nodes of a process.
#[derive(Debug, Default)]
pub(crate) struct Runtimes {
    /// The shards of each datacenter. Its nodes call each other in memory, so they share their threads.
    datacenters: BTreeMap<String, Shards>,
    voters: Shards,
    all: Vec<Handle>,
}

impl Threads {
    /// Starts `count` shards and divides them among `datacenters`. If all `roles` are voters, they get that many threads
    /// instead.
    pub(crate) fn start(count: usize, datacenters: &[String], roles: &[Role]) -> io::Result<Self> {
        let (mut threads, mut runtimes) = (Self::default(), Runtimes::default());
        let mut voter_threads = count;
        if !roles.iter().copied().all(is_voter) {
            for index in 0..count {
                runtimes.all.push(threads.start_runtime(format!("shard-{index}"), 1)?);
            }
            for (index, datacenter) in datacenters.iter().enumerate() {
                let own = share(index, datacenters.len(), count).map(|shard| runtimes.all[shard].clone());
                let shards = Shards::new(own.collect());
                runtimes.datacenters.insert(datacenter.clone(), shards);
            }
            voter_threads = count.div_ceil(SHARDS_PER_VOTER_THREAD);
        }
        if roles.iter().copied().any(is_voter) {
            let runtime = threads.start_runtime("voters".to_owned(), voter_threads)?;
            runtimes.voters = Shards::new(vec![runtime.clone()]);
            runtimes.all.push(runtime);
        }
        threads.runtimes = Arc::new(runtimes);
        Ok(threads)
    }

    pub(crate) fn runtimes(&self) -> Arc<Runtimes> {
        self.runtimes.clone()
    }

    /// Starts a runtime with `workers` threads. Several workers steal each other's tasks.
    fn start_runtime(&mut self, name: String, workers: usize) -> io::Result<Handle> {
        let (stop, (built, handle)) = (self.stop.clone(), mpsc::sync_channel(1));
        let thread = thread::Builder::new().name(name.clone()).spawn(move || {
            let mut builder =
                if workers == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
            match build_runtime(builder.worker_threads(workers).thread_name(name)) {
                Ok(runtime) => {
                    let _ = built.send(Ok(runtime.handle().clone()));
                    runtime.block_on(stop.cancelled());
                }
                Err(error) => drop(built.send(Err(error))),
            }
        })?;
        self.threads.push(thread);
        handle.recv().map_err(io::Error::other)?
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.runtimes.datacenters.values().chain([&self.runtimes.voters]).for_each(Shards::stop);
        self.stop.cancel();
        // A thread may be closing a database, which must not overlap with the exit of the process.
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Runtimes {
    /// Returns the shards of a node, or of the listener that serves its clients.
    pub(crate) fn shards(&self, role: Role, datacenter: &str) -> Shards {
        if is_voter(role) { self.voters.clone() } else { self.datacenters[datacenter].clone() }
    }

    /// Measures how long tasks wait on each runtime, until the threads stop.
    pub(crate) fn measure_cpu(&self, load: &Load) {
        for runtime in &self.all {
            runtime.spawn(load.clone().measure_cpu());
        }
    }
}

fn is_voter(role: Role) -> bool {
    matches!(role, Role::MessageId | Role::SubscriptionPosition)
}

/// Returns the shards of the datacenter at `index`. Datacenters share a shard only if there are too few.
fn share(index: usize, datacenters: usize, shards: usize) -> impl Iterator<Item = usize> {
    (index..shards.max(datacenters)).step_by(datacenters).map(move |shard| shard % shards)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use trunkline_cluster::OsProcess;
    use trunkline_rpc::Process;

    use super::*;

    fn process(threads: &Threads, role: Role) -> Process {
        OsProcess::new(|_| ()).with_shards(threads.runtimes.shards(role, "nyc")).process()
    }

    fn thread_name() -> String {
        thread::current().name().unwrap_or_default().to_owned()
    }

    #[test]
    fn shards_follow_the_cores_and_are_divided_among_datacenters() {
        assert_eq!([1, 2, 4, 32, 1_000].map(default_shards), [1, 1, 3, 24, 256]);
        let shares = |shards| [0, 1, 2].map(|index| Vec::from_iter(share(index, 3, shards)));
        assert_eq!(shares(1), [[0], [0], [0]]);
        assert_eq!(shares(2), [[0], [1], [0]]);
        assert_eq!(shares(6), [[0, 3], [1, 4], [2, 5]]);
    }

    #[tokio::test]
    async fn balanced_tasks_use_all_shards_and_keep_their_children() {
        let threads = Threads::start(2, &["nyc".to_owned()], &[Role::Push]).unwrap();
        let push = process(&threads, Role::Push);
        for expected in ["shard-0", "shard-1"] {
            let (parent, (sender, name)) = (push.clone(), oneshot::channel());
            push.spawn_balanced("connection", async move {
                parent.spawn("call", async move { sender.send(thread_name()).unwrap() });
                std::future::pending::<()>().await;
            });
            assert_eq!(name.await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn voters_run_while_the_only_shard_is_blocked() {
        let threads = Threads::start(1, &["nyc".to_owned()], &[Role::Pop, Role::MessageId]).unwrap();
        let (voter, (sender, name)) = (process(&threads, Role::MessageId), oneshot::channel());
        process(&threads, Role::Pop).spawn("long poll", async move {
            let (release, blocked) = mpsc::sync_channel(1);
            voter.spawn("heartbeat", async move { release.send(thread_name()).unwrap() });
            sender.send(blocked.recv().unwrap()).unwrap();
        });
        assert_eq!(name.await.unwrap(), "voters");
    }
}
