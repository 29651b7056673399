//! Assigns buckets to stores and Raft groups to voters, and plans changes of that assignment.
//!
//! All functions are pure functions of the cluster map, so every node computes the same result from the same map
//! version. Voters are chosen by rendezvous hashing (Thaler and Ravishankar, 1998). So are the stores of a bucket, until
//! [`plan`] gives their datacenter a table that balances the bytes. Both assign to slots, and a replacement inherits the
//! old node's slot, so replacing a node affects no other node.
//!
//! [`LeaderChooser`] is the exception. It depends on a group's load, so the group commits its result.

mod balance;
mod buckets;
mod groups;
mod leaders;
mod planner;
mod rendezvous;

pub use buckets::{holders, holders_in, is_moving, is_replica, replicas, replicas_in, role};
pub use groups::{all_voters, required_voters, voters, voters_by_distance, voters_of};
pub use leaders::{LeaderChooser, LeaderMove, may_prefer};
pub use planner::{
    Disk, Imbalance, ImbalanceCause, Plan, StorePlan, Usage, Warning, compare, imbalances, plan,
};
pub use trunkline_types::BucketRole;

#[cfg(test)]
mod tests;
