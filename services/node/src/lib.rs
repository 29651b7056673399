//! The one binary, `trunkline`: reads configuration, builds services and runs them.
//!
//! It is also the only one that knows them all: here storage and consensus are plugged into the ports, routers are put
//! behind listeners, and a process is started and stopped in order.
//!
//! - [`dev`]: three datacenters in one process.
//! - [`serve`]: some roles of one datacenter as a process of its own; its file.
//! - [`cluster_init`] with [`map_file`]: makes nodes a cluster.
//! - `node`: one running node, whatever its role: identity, directory, listener, service.
//! - `known_map`, `follow_map`, `bootstrap`, `node_service`: how a node comes by the cluster map; `map_voters`: who changes it.
//! - `front`: the listener for clients; `admin`: the one for operators, with `metrics` and `boards`.
//! - [`command`]: the command line; [`health`], [`probe`]: commands that look at a cluster from outside.
//! - `manual`: shell completions and man pages.
//! - [`simulated`]: the services of this crate without sockets or disks, for the fuzzer.

mod admin;
mod boards;
mod bootstrap;
pub mod cluster_init;
pub mod command;
pub mod dev;
mod follow_map;
mod front;
pub mod health;
mod known_map;
mod manual;
pub mod map_file;
mod map_voters;
mod metrics;
mod node;
mod node_service;
pub mod options;
pub mod probe;
pub mod refusal;
pub mod serve;
mod signals;
pub mod simulated;
mod traced;

pub use command::Trunkline;
pub use refusal::Refusal;
