//! Table tests of the replication state machines.

mod follower;
mod source;
mod store;
