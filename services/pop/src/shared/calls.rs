//! The parts that the handlers of all client calls share.

pub(crate) mod access;
pub(crate) mod decoded;
pub(crate) mod outbox;
pub(crate) mod pacing;
pub(crate) mod validate;
pub(crate) mod waiting;
