//! One checker per invariant, named after the constants in `crates/types/src/invariants.rs`, plus checkers
//! for the guarantees G1 to G3, G5, G7 and G10 below. Each checker reads the oracle's record, and each has a test that shows
//! that it can fail.

#[cfg(test)]
mod fixtures;
mod g10_changes_complete;
mod g1_read_your_writes;
mod g2_stale_voter_stops;
mod g3_time_recovers;
mod g5_access_follows_policy;
mod g7_incremental_catch_up;
mod i10_explicit_deletion;
mod i11_consecutive_ids;
mod i12_committed_offsets;
mod i13_conditional_writes;
mod i1_durability;
mod i2_datacenter_redundancy;
mod i3_total_order;
mod i4_eventual_ordering;
mod i5_no_skipped_messages;
mod i6_deduplication;
mod i7_local_availability;
mod i8_producer_order;
mod i8b_real_time_order;
mod i9_truthful_errors;

use trunkline_types::invariants::{self, Invariant};

use crate::oracle::{RunRecord, Violation};

/// The result of a checker: one sentence per violation.
type Findings = Vec<String>;
type Check = fn(&RunRecord) -> Findings;

const READ_YOUR_WRITES: Invariant = Invariant {
    id: "G1",
    name: "metadata is read-your-writes",
    description: "After DeleteTopic returns, no later call acts on the deleted topic.",
};
const STALE_VOTER_STOPS: Invariant = Invariant {
    id: "G2",
    name: "a stale voter stops",
    description: "A voter on a copied directory votes again if and only if the copy is current.",
};
const TIME_RECOVERS: Invariant = Invariant {
    id: "G3",
    name: "time recovers",
    description: "When the clocks are correct again, a read by time is exact.",
};
/// Checked by [`crate::slow_clients`], because the budgets are part of the real transport.
pub(crate) const SLOW_CLIENTS_ARE_BOUNDED: Invariant = Invariant {
    id: "G4",
    name: "slow clients are bounded",
    description: "Clients that do not read hold at most the response budget, and do not starve other clients.",
};
/// [`crate::revoked_owner`] checks the part about dead letters.
pub(crate) const ACCESS_FOLLOWS_POLICY: Invariant = Invariant {
    id: "G5",
    name: "access follows the policy",
    description: "Only granted calls have an effect, a revoke ends calls, streams and copies, and no committed change is lost.",
};
/// Checked by [`crate::replaced_dispatcher`], because it needs a large backlog.
pub(crate) const DUPLICATES_ARE_BOUNDED: Invariant = Invariant {
    id: "G6",
    name: "duplicates are bounded",
    description: "A dispatcher that is cut off delivers at most one commit window of further messages.",
};
/// Checked by [`crate::features`].
pub(crate) const SUBSCRIPTION_TIMERS_HOLD: Invariant = Invariant {
    id: "G12",
    name: "subscription timers hold",
    description: "A delayed message stops no other, and returns on time. Extensions end at their limit. Only an idle subscription is deleted.",
};
/// Checked by [`crate::features`].
pub(crate) const GLOBAL_NAMES_ARE_UNIQUE: Invariant = Invariant {
    id: "G13",
    name: "global names are unique",
    description: "At most one subscription has a global consumer name, and a lookup by that name finds it.",
};
/// Checked by [`crate::features`].
pub(crate) const LEASES_HOLD: Invariant = Invariant {
    id: "G14",
    name: "leases hold",
    description: "On request, a key has one delivery at a time. Between takeovers, a delivery outlives its stream, and a stream holds a limited number of messages.",
};
/// Checked by [`crate::wrong_clocks`].
pub(crate) const NOTHING_IS_EARLY: Invariant = Invariant {
    id: "G15",
    name: "nothing is early",
    description: "Wrong clocks in one datacenter make no message due or expire early, and no seek skip it. With correct clocks, a seek is exact.",
};
/// Checked by [`crate::bit_rot`], because a read would repair the data too.
pub(crate) const CORRUPTION_IS_REPAIRED: Invariant = Invariant {
    id: "G8",
    name: "corruption is repaired",
    description: "The next scrubbing pass repairs corrupt records that no client reads, if a replica has them.",
};
/// Checked by [`crate::cut_off`], because it needs readers that are idle.
pub(crate) const CUT_OFF_IS_REPORTED: Invariant = Invariant {
    id: "G16",
    name: "being cut off is reported",
    description: "Waiting readers get CUT_OFF within the failure timeout if and only if their datacenter is cut off.",
};
/// Checked by [`crate::buffering_clients`].
pub(crate) const BUFFERING_IS_SAFE: Invariant = Invariant {
    id: "G17",
    name: "buffering is safe",
    description: "On request, a key stays in order after a nack, and a stream that does not read is paused and uses up no attempts.",
};
/// Checked by [`crate::features`].
pub(crate) const PARTITIONS_ARE_CONSISTENT: Invariant = Invariant {
    id: "G18",
    name: "partitions are consistent",
    description: "A topic has a committed number of partitions, and seeks and deletions cover all of them. A key is in the partition of its hash, goes to one client at a time, and is in order within a partition.",
};
/// Checked by [`crate::features`].
pub(crate) const KAFKA_RECORDS_HOLD: Invariant = Invariant {
    id: "G19",
    name: "Kafka's records hold",
    description: "An idempotent producer's records appear once, in order, at the acknowledged offsets. The end of a partition is never before an acknowledged record.",
};
/// Checked by [`crate::features`] and [`crate::stranded_writes`].
pub(crate) const KEYS_ARE_CURRENT: Invariant = Invariant {
    id: "G20",
    name: "keys are current",
    description: "A consistent get returns the newest value of its key. Once the faults have ended, compaction removes all replaced messages.",
};
/// Checked by [`crate::raft`], in the scripts of [`crate::early_commits`].
pub(crate) const COMMITS_ARE_FINAL: Invariant = Invariant {
    id: "G21",
    name: "commits are final",
    description: "An applied Raft entry is durable on a quorum, keeps its index, and is covered by every later linearizable read. A proposal gets its own result.",
};
/// Checked by [`crate::revoked_credentials`].
pub(crate) const REVOCATIONS_HOLD: Invariant = Invariant {
    id: "G22",
    name: "revocations hold",
    description: "Connected servers reject a revoked credential within 5 s, and others when they return. It stays revoked, and no other is rejected.",
};
/// Checked by [`crate::upgrade`].
pub(crate) const UPGRADES_ARE_SAFE: Invariant = Invariant {
    id: "G23",
    name: "upgrades are safe",
    description: "A node can be rolled back until finalizing begins. Once a feature version is active, no store or voter starts without it, and no pop server without it receives messages.",
};
/// Checked on the final disks of [`crate::run`] and [`crate::lost_payload`]. The simulated disk has no files, so the
/// conformance tests check that the storage erases the deleted rows in time.
pub(crate) const DELETIONS_REACH_THE_STORAGE: Invariant = Invariant {
    id: "G24",
    name: "deletions reach the storage",
    description: "Once the faults have ended, no store keeps a batch of a deleted topic, or a large payload without its record.",
};
/// Checked by [`crate::overload`], because it needs a CPU, disks and links that take time.
pub(crate) const OVERLOAD_IS_SHED: Invariant = Invariant {
    id: "G25",
    name: "overload is shed",
    description: "An overloaded cluster rejects the excess, delivers most of its capacity, keeps its leaders and its small tenants, repeats no work, and is normal within 10 s.",
};
const INCREMENTAL_CATCH_UP: Invariant = Invariant {
    id: "G7",
    name: "catch-up is incremental",
    description: "An index copy transfers the order only of records that the store has missed, also after a restart.",
};
/// Checked by [`crate::features`].
pub(crate) const RESTORE_MATCHES_BACKUP: Invariant = Invariant {
    id: "G9",
    name: "a restore matches its backup",
    description: "A restored topic has the messages, IDs, timestamps, positions and producer state of its backup, and is hidden until it has all of them. Every unfinished job is delivered again or is a dead letter, and none that was finished before the backup is.",
};
const CHANGES_COMPLETE: Invariant = Invariant {
    id: "G10",
    name: "changes complete",
    description: "A change of the placement ends after the faults do. Every replica is then complete, and dropped buckets are deleted.",
};

const CHECKS: [(Invariant, Check); 20] = [
    (invariants::DURABILITY, i1_durability::check),
    (invariants::DATACENTER_REDUNDANCY, i2_datacenter_redundancy::check),
    (invariants::TOTAL_ORDER, i3_total_order::check),
    (invariants::EVENTUAL_ORDERING, i4_eventual_ordering::check),
    (invariants::NO_SKIPPED_MESSAGES, i5_no_skipped_messages::check),
    (invariants::DEDUPLICATION, i6_deduplication::check),
    (invariants::LOCAL_AVAILABILITY, i7_local_availability::check),
    (invariants::PRODUCER_ORDER, i8_producer_order::check),
    (invariants::REAL_TIME_ORDER, i8b_real_time_order::check),
    (invariants::TRUTHFUL_ERRORS, i9_truthful_errors::check),
    (invariants::EXPLICIT_DELETION, i10_explicit_deletion::check),
    (invariants::CONSECUTIVE_IDS, i11_consecutive_ids::check),
    (invariants::COMMITTED_OFFSETS, i12_committed_offsets::check),
    (invariants::CONDITIONAL_WRITES, i13_conditional_writes::check),
    (READ_YOUR_WRITES, g1_read_your_writes::check),
    (STALE_VOTER_STOPS, g2_stale_voter_stops::check),
    (TIME_RECOVERS, g3_time_recovers::check),
    (ACCESS_FOLLOWS_POLICY, g5_access_follows_policy::check),
    (INCREMENTAL_CATCH_UP, g7_incremental_catch_up::check),
    (CHANGES_COMPLETE, g10_changes_complete::check),
];

/// Runs all checkers on `record`. Returns their violations, and those that the feature workloads have found.
pub fn all(record: &RunRecord) -> Vec<Violation> {
    let found = CHECKS.iter().flat_map(|(invariant, check)| {
        check(record).into_iter().map(|description| Violation { invariant: *invariant, description })
    });
    found.chain(record.violations.iter().cloned()).collect()
}

/// Returns whether `finding` is the text of a [`Violation`], and not a panic or a logged error.
pub fn is_violation(finding: &str) -> bool {
    let mut checked = CHECKS.iter().map(|(invariant, _)| invariant).chain([
        &SLOW_CLIENTS_ARE_BOUNDED,
        &DUPLICATES_ARE_BOUNDED,
        &SUBSCRIPTION_TIMERS_HOLD,
        &GLOBAL_NAMES_ARE_UNIQUE,
        &LEASES_HOLD,
        &NOTHING_IS_EARLY,
        &CORRUPTION_IS_REPAIRED,
        &CUT_OFF_IS_REPORTED,
        &BUFFERING_IS_SAFE,
        &RESTORE_MATCHES_BACKUP,
        &PARTITIONS_ARE_CONSISTENT,
        &KAFKA_RECORDS_HOLD,
        &KEYS_ARE_CURRENT,
        &COMMITS_ARE_FINAL,
        &REVOCATIONS_HOLD,
        &UPGRADES_ARE_SAFE,
        &DELETIONS_REACH_THE_STORAGE,
        &OVERLOAD_IS_SHED,
    ]);
    checked.any(|invariant| finding.starts_with(&invariant.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_invariant_has_a_check() {
        let checked: Vec<&str> = CHECKS.iter().map(|(invariant, _)| invariant.id).collect();
        let expected: Vec<&str> = invariants::ALL.iter().map(|invariant| invariant.id).collect();
        assert_eq!(checked[..expected.len()], expected);
    }
}
