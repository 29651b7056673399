//! Tests that run the production services in the simulator.

mod backup;
mod bit_rot;
mod buffering_clients;
mod cut_off;
mod dead_letters;
mod delays;
mod drain;
mod features;
mod frames;
mod growth;
mod job_queue;
mod latency;
mod metadata;
mod over_http2;
mod recovery;
mod replaced_dispatcher;
mod resizing;
mod revoked_owner;
mod round_trips;
mod runner;
mod seeds;
mod stale_map;
mod three_raft_nodes;
mod webhooks;
mod whole_cluster;
mod wrong_clocks;
