//! The lease timing that voters and servers agree on.

use std::time::Duration;

/// Duration of a lease. The server counts from sending its poll and the voter from receiving it, so the server's lease
/// ends first.
pub(super) const LEASE: Duration = Duration::from_secs(1);
/// Maximum wait of a long poll. Two consecutive polls must fit into one lease.
pub(super) const POLL_WAIT: Duration = Duration::from_millis(400);
