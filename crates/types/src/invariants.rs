//! The guarantees that must hold under any failure. ARCHITECTURE.md explains how each is enforced, and the
//! simulator has a check for each.

use std::fmt;

/// A guarantee that must hold under any failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invariant {
    /// The label used in documents and comments, such as `I1`.
    pub id: &'static str,
    /// The short name used in ARCHITECTURE.md.
    pub name: &'static str,
    /// The guarantee as one sentence.
    pub description: &'static str,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.id, self.name)
    }
}

macro_rules! invariants {
    ($($constant:ident = $id:literal, $name:literal, $says:literal;)*) => {
        $(#[doc = $says] pub const $constant: Invariant = Invariant { id: $id, name: $name, description: $says };)*
        /// All invariants, in the order of their IDs.
        pub const ALL: &[Invariant] = &[$($constant),*];
    };
}

invariants! {
    ACKED_IS_DURABLE = "I1", "acked is durable",
        "A push acknowledged at LOCAL or above is fsynced on two stores, or on one if the deployment has only one.";
    ORDERED_SURVIVES_A_DATACENTER = "I2", "ordered survives a datacenter",
        "A message with an ID is durable in two datacenters, so losing either neither loses nor renumbers it.";
    ONE_ORDER = "I3", "one order",
        "A (topic, ID) pair always refers to the same bytes in every datacenter. IDs have no gaps and are never reused.";
    ACKED_IS_ORDERED = "I4", "acked is eventually ordered",
        "Every acknowledged push gets exactly one ID once it is durable in two datacenters and a quorum is reachable.";
    NOTHING_HIDES = "I5", "nothing hides behind a position",
        "A position advances only past IDs that were delivered, skipped by the subscriber, or reported as expired.";
    ONCE_PER_SEQUENCE = "I6", "once per producer sequence",
        "Exactly one of all pushes with the same (topic, producer, sequence) gets an ID, in whichever datacenter they arrive.";
    PUSH_IS_LOCAL = "I7", "push is local",
        "LOCAL pushes to an existing topic succeed while two replicas of its bucket, one of them local, are connected.";
    PRODUCER_ORDER = "I8", "producer order",
        "A PushStream's messages are ordered as sent, unless its coordinator fails or its datacenter is partitioned.";
    REAL_TIME = "I8b", "real time",
        "If m1 was acknowledged at ORDERED before the push of m2 began in any datacenter, then ID(m1) < ID(m2).";
    HONEST_ERRORS = "I9", "honest errors",
        "Every error states whether the push was definitely not stored. Such a push is never delivered.";
    NO_DELETION_ON_ABSENCE = "I10", "nothing is deleted on absence",
        "Data is deleted only by a committed trim or deletion, never because its metadata is missing.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn architecture_lists_every_invariant() {
        let text = include_str!("../../../ARCHITECTURE.md");
        for invariant in ALL {
            let line = format!("**{}** {}", invariant.id, invariant.name);
            assert!(text.contains(&line), "ARCHITECTURE.md has no {line:?}");
        }
    }
}
