//! One checker per invariant, named after the constants in `crates/types/src/invariants.rs`, plus checkers
//! for the guarantees G1 to G3, G5, G7 and G10 below. Each checker reads the oracle's record, and each has a test that shows
//! that it can fail. [`crate::features`] and [`crate::scenarios`] check the other guarantees.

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
mod i14_atomic_transactions;
mod i15_committed_reads;
mod i16_producer_fencing;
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

const fn guarantee(id: &'static str, name: &'static str) -> Invariant {
    Invariant { id, name, description: "" }
}

/// After DeleteTopic returns, no later call acts on the deleted topic.
const READ_YOUR_WRITES: Invariant = guarantee("G1", "metadata is read-your-writes");
/// A voter on a copied directory votes again if and only if the copy is current.
const STALE_VOTER_STOPS: Invariant = guarantee("G2", "a stale voter stops");
/// When the clocks are correct again, a read by time is exact.
const TIME_RECOVERS: Invariant = guarantee("G3", "time recovers");
/// Clients that do not read hold at most the response budget, and do not starve other clients.
pub(crate) const SLOW_CLIENTS_ARE_BOUNDED: Invariant = guarantee("G4", "slow clients are bounded");
/// Only granted calls have an effect, a revoke ends calls, streams and copies, and no committed change is lost.
pub(crate) const ACCESS_FOLLOWS_POLICY: Invariant = guarantee("G5", "access follows the policy");
/// A dispatcher that is cut off delivers at most one commit window of further messages.
pub(crate) const DUPLICATES_ARE_BOUNDED: Invariant = guarantee("G6", "duplicates are bounded");
/// An index copy transfers the order only of records that the store has missed, also after a restart.
const INCREMENTAL_CATCH_UP: Invariant = guarantee("G7", "catch-up is incremental");
/// The next scrubbing pass repairs corrupt records that no client reads, if a replica has them.
pub(crate) const CORRUPTION_IS_REPAIRED: Invariant = guarantee("G8", "corruption is repaired");
/// A restored topic has the messages, IDs, timestamps, positions and producer state of its backup, and is hidden until it has
/// all of them. Every unfinished job is delivered again or is a dead letter, and none that was finished before the backup is.
pub(crate) const RESTORE_MATCHES_BACKUP: Invariant = guarantee("G9", "a restore matches its backup");
/// A change of the placement ends after the faults do. Every replica is then complete, and dropped buckets are deleted.
const CHANGES_COMPLETE: Invariant = guarantee("G10", "changes complete");
/// A delayed message stops no other, and returns on time. Extensions end at their limit. Only an idle subscription is
/// deleted.
pub(crate) const SUBSCRIPTION_TIMERS_HOLD: Invariant = guarantee("G12", "subscription timers hold");
/// At most one subscription has a global consumer name, and a lookup by that name finds it.
pub(crate) const GLOBAL_NAMES_ARE_UNIQUE: Invariant = guarantee("G13", "global names are unique");
/// On request, a key has one delivery at a time. Between takeovers, a delivery outlives its stream, and a stream holds a
/// limited number of messages.
pub(crate) const LEASES_HOLD: Invariant = guarantee("G14", "leases hold");
/// Wrong clocks in one datacenter make no message due or expire early, and no seek skip it. With correct clocks, a seek is
/// exact.
pub(crate) const NOTHING_IS_EARLY: Invariant = guarantee("G15", "nothing is early");
/// Waiting readers get CUT_OFF within the failure timeout if and only if their datacenter is cut off.
pub(crate) const CUT_OFF_IS_REPORTED: Invariant = guarantee("G16", "being cut off is reported");
/// A Pop without tokens acknowledges only what its own worker has received, and a loop of such Pops advances.
pub(crate) const ONLY_RECEIVERS_ACKNOWLEDGE: Invariant = guarantee("G28", "only receivers acknowledge");
/// A replaced dispatcher delivers no acknowledged message once it has detected a cut, and never with exactly-once delivery.
pub(crate) const CONFIRMED_ACKS_ARE_FINAL: Invariant = guarantee("G29", "confirmed acks are final");
/// On request, a key stays in order after a nack, and a stream that does not read is paused and uses up no attempts.
pub(crate) const BUFFERING_IS_SAFE: Invariant = guarantee("G17", "buffering is safe");
/// A topic has a committed number of partitions, and seeks and deletions cover all of them. A key is in the partition of its
/// hash, goes to one client at a time, and is in order within a partition.
pub(crate) const PARTITIONS_ARE_CONSISTENT: Invariant = guarantee("G18", "partitions are consistent");
/// An idempotent producer's records appear once, in order, at the acknowledged offsets. The end of a partition is never
/// before an acknowledged record.
pub(crate) const KAFKA_RECORDS_HOLD: Invariant = guarantee("G19", "Kafka's records hold");
/// A consistent get returns the newest value of its key. Once the faults have ended, compaction removes all replaced
/// messages.
pub(crate) const KEYS_ARE_CURRENT: Invariant = guarantee("G20", "keys are current");
/// An applied Raft entry is durable on a quorum, keeps its index, and is covered by every later linearizable read. A proposal
/// gets its own result.
pub(crate) const COMMITS_ARE_FINAL: Invariant = guarantee("G21", "commits are final");
/// Connected servers reject a revoked credential within 5 s, and others when they return. It stays revoked, and no other is
/// rejected.
pub(crate) const REVOCATIONS_HOLD: Invariant = guarantee("G22", "revocations hold");
/// A node can be rolled back until finalizing begins. Once a feature version is active, no store or voter starts without it,
/// and no pop server without it receives messages.
pub(crate) const UPGRADES_ARE_SAFE: Invariant = guarantee("G23", "upgrades are safe");
/// Once the faults have ended, no store keeps a batch of a deleted topic, or a large payload without its record. The
/// simulated disk has no files, so the conformance tests check that the storage erases the deleted rows in time.
pub(crate) const DELETIONS_REACH_THE_STORAGE: Invariant = guarantee("G24", "deletions reach the storage");
/// An overloaded cluster rejects the excess, delivers most of its capacity, keeps its leaders and its small tenants, repeats
/// no work, and is normal within 10 s.
pub(crate) const OVERLOAD_IS_SHED: Invariant = guarantee("G25", "overload is shed");
pub(crate) const PARTITIONS_HAVE_ONE_OWNER: Invariant = guarantee("G26", "partitions have one owner");
pub(crate) const SHARE_GROUPS_LOSE_NOTHING: Invariant = guarantee("G27", "share groups lose nothing");
/// A recovery keeps the survivor's messages and positions, reuses no message ID or fencing token, and stops the old nodes.
pub(crate) const ONE_DATACENTER_IS_ENOUGH: Invariant = guarantee("G30", "one datacenter is enough");
/// Once the faults have ended, every eligible message moves from the disks to objects. Two passes later, each location has
/// exactly the committed objects.
pub(crate) const LOCATIONS_ARE_EXACT: Invariant = guarantee("G31", "locations are exact");

const CHECKS: [(Invariant, Check); 23] = [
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
    (invariants::ATOMIC_TRANSACTIONS, i14_atomic_transactions::check),
    (invariants::COMMITTED_READS, i15_committed_reads::check),
    (invariants::PRODUCER_FENCING, i16_producer_fencing::check),
    (READ_YOUR_WRITES, g1_read_your_writes::check),
    (STALE_VOTER_STOPS, g2_stale_voter_stops::check),
    (TIME_RECOVERS, g3_time_recovers::check),
    (ACCESS_FOLLOWS_POLICY, g5_access_follows_policy::check),
    (INCREMENTAL_CATCH_UP, g7_incremental_catch_up::check),
    (CHANGES_COMPLETE, g10_changes_complete::check),
];

/// Runs all checkers on `record`. Returns their violations, and those that the feature workloads have found.
pub fn all(record: &RunRecord) -> Vec<Violation> {
    selected(record, |_| true)
}

/// Like [`all`], for a run that has only transactions.
pub(crate) fn transactions(record: &RunRecord) -> Vec<Violation> {
    let wanted = [invariants::ATOMIC_TRANSACTIONS, invariants::COMMITTED_READS, invariants::PRODUCER_FENCING];
    selected(record, |invariant| wanted.contains(invariant))
}

fn selected(record: &RunRecord, is_wanted: impl Fn(&Invariant) -> bool) -> Vec<Violation> {
    let found = CHECKS.iter().filter(|(invariant, _)| is_wanted(invariant)).flat_map(|(invariant, check)| {
        check(record).into_iter().map(|description| Violation { invariant: *invariant, description })
    });
    found.chain(record.violations.iter().cloned()).collect()
}

/// Returns whether `finding` is the text of a [`Violation`], and not a panic or a logged error.
pub fn is_violation(finding: &str) -> bool {
    matches!(finding.as_bytes(), [b'I' | b'G', b'1'..=b'9', ..])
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
