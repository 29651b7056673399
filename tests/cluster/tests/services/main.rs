//! Black-box tests of each service against its real neighbors, on simulated time.
//!
//! A failed test prints the warnings of all nodes. Set `TRUNKLINE_LOG=debug` to see everything that they log.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "small numbers"
)]

mod harness;
mod locations;
mod message_id;
mod metadata;
mod pop;
mod probe;
mod push;
mod store;
