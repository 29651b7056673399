//! Mechanisms that nodes share to work with each other. They use only the ports, so the simulator runs them unchanged.
//!
//! - [`stream`]: long-lived streams between two nodes, with heartbeats and reconnection.

pub mod stream;
