//! Tests that run the production services in the simulator.

mod backup;
mod dead_letters;
mod delays;
mod drain;
mod early_commits;
mod features;
mod frames;
mod latency;
mod metadata;
mod over_http2;
mod recovery;
mod resizing;
mod round_trips;
mod runner;
mod scenarios;
mod slow_disks;
mod stale_map;
mod three_raft_nodes;
mod whole_cluster;
