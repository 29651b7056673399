//! The parts that several of the four jobs use.

pub(crate) mod calls;
pub(crate) mod ownership;
pub(crate) mod positions;
pub(crate) mod stores;
