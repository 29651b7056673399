//! Tokens that select several messages, and responses and reads that end with a batch.

use super::*;

fn select(token: DeliveryToken, start: u16, end: u16) -> DeliveryToken {
    DeliveryToken { selection: (start, end), ..token }
}

fn expired(indexes: &[usize], id: u64) -> Option<Result<(), AckRejection>> {
    Some(Err(AckRejection::Expired(ExpiredTokens { indexes: indexes.to_vec(), id: MessageId(id) })))
}

#[test]
fn a_run_has_consecutive_ids_and_one_attempt() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 7);
    harness.keys = [(5, 9)].into();
    let first = tokens(&harness.pop(named("a"), &[], 3));
    harness.nack(&[(first[0], None), (first[2], None)]).unwrap();
    let runs = tokens(&harness.pop(named("a"), &[], 5)).into_iter();
    assert_eq!(
        Vec::from_iter(runs.map(|token| (token.id.0, token.count, token.selection))),
        [(1, 1, (0, 1)), (3, 1, (0, 1)), (4, 3, (0, 1)), (4, 3, (1, 2)), (4, 3, (2, 3))]
    );
}

#[test]
fn selection_cannot_reach_the_messages_of_another_client() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 4);
    let own = harness.pop(named("a"), &[], 2)[0].token;
    harness.pop(named("b"), &[], 2);
    let widened = DeliveryToken { count: 4, ..own };
    let ack = harness.ack(&[select(own, 0, 1), select(own, 1, 3), select(own, 2, 3), select(widened, 0, 4)]);
    assert_eq!(harness.commit(), [1..2]);
    assert_eq!(harness.acked(ack), expired(&[1, 2, 3], 2));
    assert!(harness.nack(&[(select(own, 1, 3), None)]).is_err());
    assert_eq!(harness.dispatcher.outstanding(), 3);
}

#[test]
fn partial_ack_leaves_the_rest_for_redelivery() {
    for keys in [BTreeMap::new(), BTreeMap::from([(3, 8), (6, 9)])] {
        let mut harness = Harness::with_mode(AckMode::Explicit, 8);
        harness.keys = keys;
        let token = harness.pop(named("a"), &[], 8)[0].token;
        let ack = harness.ack(&[select(token, 2, 4), select(token, 4, 5), select(token, 7, 8)]);
        assert_eq!((harness.acked(ack), harness.commit()), (None, vec![3..6, 8..9]));
        assert_eq!((harness.acked(ack), harness.dispatcher.outstanding()), (Some(Ok(())), 4));
        harness.advance(30_000);
        let again = harness.pop(named("b"), &[], 9);
        assert_eq!(ids(&again), [(1, 2), (2, 2), (6, 2), (7, 2)]);
        harness.ack(&tokens(&again));
        assert_eq!((harness.dispatcher.position().0, harness.dispatcher.cached_bytes()), (8, 0));
    }
}

#[test]
fn only_the_tokens_of_a_redelivered_message_are_rejected() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 6);
    let token = harness.pop(named("a"), &[], 6)[0].token;
    harness.nack(&[(select(token, 3, 4), None)]).unwrap();
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(4, 2)]);
    let ack = harness.ack(&[select(token, 0, 2), select(token, 2, 5), select(token, 5, 6)]);
    assert_eq!(harness.commit(), [1..4, 5..7]);
    assert_eq!(harness.acked(ack), expired(&[1], 4));
}

#[test]
fn nack_and_extension_apply_to_the_whole_selection() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 6);
    let token = harness.pop(named("a"), &[], 6)[0].token;
    harness.nack(&[(select(token, 0, 2), None)]).unwrap();
    harness.extend(&[select(token, 2, 5)], 60_000).unwrap();
    assert_eq!(ids(&harness.pop(named("b"), &[], 9)), [(1, 2), (2, 2)]);
    harness.advance(30_000);
    assert_eq!(ids(&harness.pop(named("c"), &[], 9)), [(1, 3), (2, 3), (6, 2)]);
}

#[test]
fn response_ends_before_a_batch_that_fits_only_the_next_one() {
    for (accepts_batches, messages_max, expected) in
        [(true, 7, [4, 4]), (true, 3, [3, 3]), (false, 7, [7, 7])]
    {
        let mut harness = Harness::with_mode(AckMode::Explicit, 20);
        harness.options.accepts_batches = accepts_batches;
        let counts = [(); 2].map(|()| harness.pop(named("a"), &[], messages_max).len());
        assert_eq!(counts, expected, "{accepts_batches} {messages_max}");
    }
}

#[test]
fn read_that_exceeds_its_request_ends_at_the_window() {
    let mut harness = Harness::with_mode(AckMode::Explicit, 0);
    harness.start_pop(named("a"), &[], 1, 1_000);
    harness.push(UNACKNOWLEDGED_MAX + 9);
    let prefetcher = &harness.dispatcher.messages.prefetcher;
    assert_eq!(prefetcher.buffer().ahead(), MessageId(UNACKNOWLEDGED_MAX + 1));
    assert!(prefetcher.reads().has_more());
}
