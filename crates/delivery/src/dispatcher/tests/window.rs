//! Tests of the limits on held and on unacknowledged messages.

use trunkline_types::limits::ACKNOWLEDGED_RANGES_MAX;

use super::*;
use crate::limits::CACHED_BYTES_MAX;

const DELAY_MS: u64 = 3_600_000;

fn explicit(token: u64, acknowledged: &[std::ops::Range<u64>], last: u64) -> Harness {
    let mut ownership = ownership(token, acknowledged);
    ownership.policy.ack_mode = AckMode::Explicit;
    Harness::with(ownership, last)
}

/// Returns the acknowledged ranges of a subscription in which the IDs 1, 1 + `step`, and so on are unacknowledged.
fn sparse(count: u64, step: u64) -> Vec<std::ops::Range<u64>> {
    (0..count).map(|n| n * step + 2..(n + 1) * step + 1).collect()
}

impl Harness {
    /// Pops until there is nothing left. Nacks the IDs that `fails` selects with a long delay, and acknowledges the
    /// others. Returns the number of deliveries.
    pub(super) fn drain(&mut self, fails: impl Fn(u64) -> bool) -> u64 {
        let mut count = 0;
        loop {
            let delivered = tokens(&self.pop(named("a"), &[], 500));
            if delivered.is_empty() {
                return count;
            }
            count += delivered.len() as u64;
            let (failed, done): (Vec<_>, Vec<_>) =
                delivered.into_iter().partition(|token| fails(token.first_id().0));
            self.nack(&Vec::from_iter(failed.into_iter().map(|token| (token, Some(DELAY_MS))))).unwrap();
            let ack = self.ack(&done);
            self.commit_all();
            assert_eq!(self.acked(ack), Some(Ok(())));
        }
    }
}

#[test]
fn stuck_messages_do_not_stop_the_others() {
    let mut harness = explicit(1, &[], 0);
    harness.keys = [(3, 7), (4, 7)].into();
    harness.last = 1;
    assert_eq!(ids(&harness.pop(named("hung"), &[], 1)), [(1, 1)]);
    let mut sizes = Vec::new();
    for _ in 0..2 {
        harness.last += 1_000_000;
        assert!(harness.drain(|id| id <= 4) >= 999_998);
        // The debug output has all state, so its length shows whether any part grows. The cost of a step depends only
        // on the size of that state.
        sizes.push(format!("{:?}", harness.dispatcher).len());
    }
    assert!(sizes[1] <= sizes[0] + 100 && sizes[1] < 10_000, "{sizes:?}");
    assert_eq!(
        harness.dispatcher.progress()[0].1,
        AckSummary { end: MessageId(2_000_002), unacknowledged: 4 }
    );
    assert_eq!(harness.dispatcher.position(), MessageId(0));
    harness.advance(DELAY_MS);
    harness.commit_all();
    assert_eq!(harness.drain(|_| false), 4);
    assert_eq!(harness.dispatcher.position(), MessageId(2_000_001));
}

#[test]
fn held_limit_allows_only_redeliveries() {
    let mut harness = explicit(1, &[], 30_000);
    let first = tokens(&harness.pop(named("a"), &[], 2));
    while !harness.pop(named("a"), &[], 400).is_empty() {
        harness.commit_all();
    }
    assert_eq!(harness.dispatcher.outstanding() as u64, HELD_MESSAGES_MAX);
    harness.nack(&[(first[0], None)]).unwrap();
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2)]);
    harness.nack(&[(first[1], Some(DELAY_MS))]).unwrap();
    assert_eq!(
        ids(&harness.pop(named("b"), &[], 9)),
        [(HELD_MESSAGES_MAX + 1, 1)],
        "a delayed one is not held"
    );
}

#[test]
fn window_counts_only_unacknowledged_messages() {
    let mut harness = explicit(1, &[], 4 * UNACKNOWLEDGED_MAX);
    harness.redrives = (1..=harness.last / 3).map(|n| (3 * n, redriven_to("other"))).collect();
    harness.drain(|id| id % 3 == 2);
    assert_eq!(harness.pending(), UNACKNOWLEDGED_MAX);
    assert_eq!(harness.dispatcher.messages.ledger.window_end(), MessageId(3 * UNACKNOWLEDGED_MAX));
    assert!(harness.dispatcher.cached_bytes() <= CACHED_BYTES_MAX);
    let any = first_attempt(harness.signer(), 3_002);
    assert_eq!(ids(&harness.pop(named("a"), &[any], 9)), [(3 * UNACKNOWLEDGED_MAX + 1, 1)]);
}

#[test]
fn old_tokens_cannot_add_too_many_ranges() {
    let old = explicit(1, &[], 0).signer();
    let mut harness = explicit(2, &[], 0);
    let every_other = Vec::from_iter((0..2 * UNACKNOWLEDGED_MAX).map(|n| first_attempt(old, 1 + 2 * n)));
    harness.ack(&every_other);
    assert_eq!(harness.commit().len() as u64, UNACKNOWLEDGED_MAX);
    let far = old.expired_range(MessageId::range(1 << 30..1 << 31));
    harness.step(Event::Ack { ack: 77, tokens: vec![far.into()], deadline_ms: u64::MAX });
    assert!(matches!(harness.acked(77), Some(Err(AckRejection::Expired(_)))));
}

#[test]
fn commit_has_at_most_the_ranges_of_all_acknowledgements() {
    let old = explicit(1, &[], 0).signer();
    let mut harness = explicit(2, &sparse(UNACKNOWLEDGED_MAX - 1, 2), 0);
    let odd = Vec::from_iter((0..UNACKNOWLEDGED_MAX + 9).map(|n| first_attempt(old, 1 + 2 * n)));
    assert!(odd.len() > ACKNOWLEDGED_RANGES_MAX);
    harness.ack(&odd);
    assert_eq!(harness.commit().len(), 10);
}

#[test]
fn successor_reads_only_unacknowledged_messages() {
    let count = UNACKNOWLEDGED_MAX - 1;
    let mut harness = explicit(2, &sparse(count, 1_000), count * 1_000);
    assert_eq!(harness.drain(|_| false), count);
    assert_eq!(harness.read_count, count);
    assert!(harness.reads_started() < count / 200, "{} reads", harness.reads_started());
}

#[test]
fn refetch_reads_only_messages_that_are_due() {
    let mut harness = explicit(1, &[], 100_000);
    harness.drain(|id| id % 100 == 0);
    harness.dispatcher.evict();
    harness.advance(DELAY_MS);
    harness.commit_all();
    let (started, read_count) = (harness.reads_started(), harness.read_count);
    assert_eq!(harness.drain(|_| false), 1_000);
    assert_eq!(harness.read_count - read_count, 1_000);
    assert!(harness.reads_started() - started <= 12);
}

#[test]
fn each_expired_range_counts_as_one_message() {
    let mut harness = explicit(2, &[1_001..1_002], 0);
    harness.step(Event::Trimmed { earliest: MessageId(1_000_000) });
    assert_eq!(
        harness.dispatcher.messages.ledger.window_end(),
        MessageId(1_000_000 + UNACKNOWLEDGED_MAX - 2)
    );
    let part = harness.signer().expired_range(MessageId::range(1..5_000));
    harness.step(Event::Ack { ack: 1, tokens: vec![part.into()], deadline_ms: u64::MAX });
    assert_eq!(
        harness.dispatcher.messages.ledger.window_end(),
        MessageId(1_000_000 + UNACKNOWLEDGED_MAX - 1)
    );
}

#[test]
fn immediate_mode_delivers_inherited_gaps() {
    let mut ownership = ownership(2, &sparse(3, 1_000_000));
    ownership.policy.ack_mode = AckMode::Immediate;
    let mut harness = Harness::with(ownership, 3_000_001);
    let pop = harness.start_pop(named("a"), &[], 9, 0);
    harness.commit_all();
    assert_eq!(
        ids(&harness.outcome(pop).unwrap().unwrap()),
        [(1, 1), (1_000_001, 1), (2_000_001, 1), (3_000_001, 1)]
    );
}
