//! The cluster map: the Raft group that stores it, and the changes that an operator can make to it.
//!
//! A change of the placement (ADR 20) takes several versions of the map:
//!
//! - [`changes`] serves the operator's calls. `request` decodes a request, and `decision` validates and plans it.
//! - [`reconciler`] runs on the leader of group 0, and commits the next phase when the current one is complete.
//! - `poll` queries the nodes for both, and `progress` evaluates the conditions of each phase.
//!
//! [`upgrade`] raises the cluster's feature version. [`locations`] sets the archive locations, which `location_check` has the
//! stores check first.

pub(crate) mod changes;
mod decision;
mod group;
mod location_check;
pub(crate) mod locations;
pub(crate) mod policy;
mod poll;
mod progress;
pub(crate) mod reconciler;
mod request;
pub(crate) mod upgrade;

pub(crate) use self::group::{MapGroup, MapMachine, check_cluster};
pub(crate) use self::poll::Poller;
