//! The limits that several modules of this crate use. Those that crates share are in [`trunkline_types::limits`].

/// Maximum number of store reports in one queue of a voter. Reports queue there on their way to the leader of their
/// group.
///
/// A full queue drops new reports, which the stores then repeat. A store detects the loss because it periodically
/// sends a checksum of its reports, and the leader compares that with the reports that arrived.
pub(crate) const FORWARD_QUEUE_MAX: usize = 1_024;
