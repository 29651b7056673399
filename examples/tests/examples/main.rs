//! Runs each example against a real cluster.

mod exactly_once;
mod job_scheduler;
mod transform;
mod worker_pool;
