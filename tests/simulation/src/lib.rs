//! Deterministic simulation tests. The production services run on a simulated network, clock and disk, and
//! one seed determines the whole run.
//!
//! Infrastructure:
//! - [`trunkline_test_cluster`]: the cluster, and the runtime on which a scenario runs.
//! - [`raft`]: a cluster of bare Raft nodes with a recording state machine.
//!
//! The randomized fault scenario:
//! - [`run`]: runs a phase with faults, a phase without new faults, a full recovery, and the checks.
//! - [`plan`]: the topology, workload and faults that a seed selects.
//! - [`faults`]: fault injection, and the operator that resizes the cluster.
//! - [`load`]: the clients of the basic load.
//! - [`features`]: the workloads of filters, TTLs, delays, redrives, job queues, leases, partitions, backups,
//!   Kafka's clients, consumer groups and compaction, with their checks.
//! - [`oracle`]: records what the clients observed.
//! - [`check`]: one checker per invariant.
//! - [`rare`]: counts how often hard-to-reach states occur.
//! - [`report`]: formats the results of a campaign, which is a run of many seeds (`src/bin/sim.rs`, `make
//!   sim`).
//!
//! Some scenarios are separate: [`slow_clients`] needs the real transport, [`replaced_dispatcher`] needs a large backlog,
//! [`revoked_credentials`] needs a full list of revocations,
//! [`revoked_owner`] and [`webhooks`] must know when a revoke has reached every server, the messages of [`bit_rot`] must not
//! be read, [`wrong_clocks`] checks times to the millisecond, [`cut_off`] needs idle readers, [`buffering_clients`]
//! needs a dispatcher that stays, [`stranded_writes`] needs keys that are not written again, and [`early_commits`] needs
//! exact timing between Raft nodes. [`upgrade`] needs nodes with different binaries, and [`lost_payload`] a fault
//! in the middle of a transfer. [`overload`] needs a CPU, disks and links that take time, and [`paused_gateway`] an offset
//! that is not committed again.
//!
//! A failure prints the command that replays it. A seed reproduces a run only with the same binary.

pub mod bit_rot;
pub mod buffering_clients;
pub mod check;
pub mod cut_off;
pub mod early_commits;
pub mod faults;
pub mod features;
pub mod load;
pub mod lost_payload;
pub mod oracle;
pub mod overload;
pub mod paused_gateway;
pub mod plan;
pub mod raft;
pub mod rare;
pub mod replaced_dispatcher;
pub mod report;
pub mod revoked_credentials;
pub mod revoked_owner;
pub mod run;
pub mod slow_clients;
pub mod stranded_writes;
pub mod upgrade;
pub mod webhooks;
pub mod wrong_clocks;

pub use trunkline_test_cluster::{
    History, Pipes, Simulation, World, cluster, history, log_capture, pipes, services, simulation,
};
