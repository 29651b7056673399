//! Gaps between the IDs of a compacted topic.

use super::*;

/// A message, or a gap of this many IDs.
#[derive(Clone, Debug)]
struct Entry(u64);

impl Payload for Entry {
    fn bytes(&self) -> u64 {
        1
    }

    fn key(&self) -> Option<Key> {
        None
    }

    fn removed(&self) -> u64 {
        self.0
    }
}

const GAP: u64 = 1 << 40;

/// Returns a dispatcher with a waiting Pop, and the number of its read.
fn reading() -> (Dispatcher<Entry>, u64) {
    let (mut dispatcher, mut effects) = (Dispatcher::<Entry>::new(ownership(1, &[])), Vec::new());
    let pop = Pop { round: 1, bytes_max: 10, deadline_ms: 2_000, ..plain_pop(1, named("a"), 10, 1_000) };
    dispatcher.step(0, Event::Pop(pop), &mut effects);
    let Some(Effect::Read(StoreRead { number, .. })) = effects.pop() else { panic!("no read has started") };
    (dispatcher, number)
}

#[test]
fn lost_batch_is_reported_as_one_range() {
    let ((mut dispatcher, number), mut effects) = (reading(), Vec::new());
    dispatcher.step(1, Event::Lost { number, id: MessageId::FIRST, count: GAP }, &mut effects);
    dispatcher.step(500, Event::Time, &mut effects);
    let reported = effects.into_iter().find_map(|effect| match effect {
        Effect::Deliver { expired, .. } => Some(expired[0].range()),
        _ => None,
    });
    assert_eq!(reported, Some(MessageId::range(1..GAP + 1)));
}

#[test]
fn gap_beyond_the_window_is_acknowledged_as_one_range() {
    let ((mut dispatcher, number), mut effects) = (reading(), Vec::new());
    let (first_id, messages) = (MessageId::FIRST, Vec::from([0, GAP, 0, 1, 0].map(Entry)));
    let read = Event::Read { number, first_id, messages, has_more: false, earliest: first_id };
    dispatcher.step(1, read, &mut effects);
    dispatcher.step(500, Event::Time, &mut effects);

    let (mut delivered, mut committed) = (Vec::new(), Vec::new());
    for effect in effects {
        match effect {
            Effect::Deliver { deliveries, expired, .. } if expired.is_empty() => {
                delivered.extend(deliveries.iter().map(|delivery| delivery.token.first_id().0));
            }
            Effect::Commit { acknowledged, .. } => committed.extend(acknowledged.iter()),
            _ => {}
        }
    }
    assert_eq!(delivered, [1, GAP + 2, GAP + 4]);
    assert_eq!(committed, [2..GAP + 2, GAP + 3..GAP + 4]);
}
