//! The components, errors, metrics and settings that all calls use.

pub(crate) mod context;
pub(crate) mod error;
pub(crate) mod metrics;
pub(crate) mod options;
