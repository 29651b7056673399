//! The types and clients that several parts of the service use.

pub(crate) mod clocks;
pub(crate) mod convert;
pub(crate) mod error;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod positions;
pub(crate) mod voter;
