//! Tests that dead-letter deduplication keys survive a change of dispatcher.

use trunkline_types::{Produced, ProducerId};

use super::*;

fn names() -> LetterNames {
    [(6, Produced { producer: ProducerId([7; 16]), sequence: 3 })].into()
}

fn spent(letter_names: LetterNames) -> Entry {
    let Entry::Commit(commit) = commit_counts(&[(6, 5, 0)], &[]) else { unreachable!() };
    Entry::Commit(Commit { letter_names, ..commit })
}

fn named() -> Positions {
    let mut positions = dispatched();
    positions.apply(11, Entry::decode(&spent(names()).encode()).unwrap());
    positions
}

#[test]
fn a_name_reaches_the_next_dispatcher_through_log_snapshot_and_answer() {
    let (mut positions, mut restored) = (named(), Positions::default());
    positions.apply(12, create("b", Start::Latest, 1));
    snapshot::restore(&mut restored, &snapshot::encode(&positions)).unwrap();
    assert_eq!(restored.subscriptions, positions.subscriptions);
    // The second acquisition is a retry after a lost response.
    for index in [13, 14] {
        let answer = Answer::decode(&restored.apply(index, acquire(1, 2)).encode()).unwrap();
        let (Answer::Acquired(told) | Answer::Overtaken(told)) = answer else { panic!("{answer:?}") };
        assert_eq!(told.letter_names, names());
    }
}

#[test]
fn a_name_is_kept_until_its_message_is_acknowledged_or_replayed() {
    for (entry, kept) in [
        (commit(9, 0, 1, &[5..6, 7..9]), names()),
        (spent(LetterNames::new()), names()),
        (commit(9, 0, 1, &[6..7]), LetterNames::new()),
        (administration::seek(9, 0, 77, 1), LetterNames::new()),
    ] {
        let mut positions = named();
        positions.apply(12, entry.clone());
        assert_eq!(found(&positions).letter_names, kept, "{entry:?}");
    }
}

#[test]
fn a_build_that_knows_no_names_reads_all_else() {
    let (with, without) = (spent(names()).encode(), spent(LetterNames::new()));
    assert_eq!(with, [&without.encode()[..], &[1, 6], &[7; 16], &[3]].concat());
    assert_eq!(postcard::from_bytes(&with[1..]), Ok(without));
}
