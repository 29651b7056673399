//! Runs each example against a real cluster.

mod exactly_once;
mod transform;
mod worker_pool;
