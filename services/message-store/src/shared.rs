//! The types that all components use.
//!
//! Inside the worker, they share [`state`], which holds the catalog and the [`layout`]. Their tasks share [`rpc_context`]. These
//! send [`input`] to the worker through its [`handle`], and receive its messages from a [`stream_queue`].

pub(crate) mod aborted_runs;
pub(crate) mod convert;
pub(crate) mod diverged;
pub(crate) mod error;
pub(crate) mod handle;
pub(crate) mod input;
pub(crate) mod layout;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod rpc_context;
pub(crate) mod state;
pub(crate) mod stream_queue;
