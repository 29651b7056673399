use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, advance, sleep};
use trunkline_ports::{Batch, ScanLimit, Storage as _};
use trunkline_testkit::MemoryStorage;
use trunkline_types::{Incarnation, MessageId, TopicId, checksum};
use trunkline_wire::internal::CompactionPlan;

use super::budget::{Budget, Load, WriteActivity, is_paced};
use super::compactor::{Observed, Trigger};
use super::copier::Boundaries;
use super::entry::Deletes::{self, Always, AtMs, Never};
use super::index::{self, Indexed, KeyIndex, MergePolicy, Totals};
use super::runs::RunStore;
use super::selection::{Estimate, Selection};
use crate::disk::keys;

/// A key, and the time from which the message deletes it. The first message has the ID 1.
type Message = ([u8; 2], Deletes);

fn new_index() -> (Arc<MemoryStorage>, Arc<RunStore>, Arc<KeyIndex>) {
    let storage = Arc::new(MemoryStorage::new());
    let runs = RunStore::new(storage.clone(), Incarnation { counter: 1, random: 0 });
    let index = KeyIndex::new(&runs, [1, 2], MessageId(0));
    (storage, runs, index)
}

fn add(index: &KeyIndex, messages: &[Message]) {
    let first = index.totals().end;
    let indexed = (first.0..).zip(messages).map(|(id, (key, deletes))| Indexed {
        id: MessageId(id),
        key: Some(&key[..]),
        bytes: 100,
        deletes: *deletes,
    });
    index.add(indexed, first + messages.len() as u64, MessageId(0));
}

fn random_messages(seed: u64, count: u64, keys: u64) -> Vec<Message> {
    let message = |number: u64| {
        let random = checksum(&((seed << 32) | number).to_be_bytes());
        let key = u16::try_from((random >> 8) % keys).unwrap().to_be_bytes();
        (key, [Always, AtMs(1_000), AtMs(9_000), Never][usize::from(random.to_be_bytes()[7] % 4)])
    };
    (0..count).map(message).collect()
}

fn plan(below: u64, tombstones_below: u64) -> CompactionPlan {
    CompactionPlan {
        earliest: 1,
        below,
        tombstones_below,
        commit_time_ms: 5_000,
        ..CompactionPlan::default()
    }
}

async fn kept(index: &KeyIndex, plan: CompactionPlan, window_bytes: usize) -> Vec<u64> {
    let (mut selection, mut kept) = (Selection::new(index.snapshot(), plan, None, window_bytes), Vec::new());
    for id in plan.earliest..plan.below {
        if !selection.removes(MessageId(id)).await.unwrap() {
            kept.push(id);
        }
    }
    kept
}

#[tokio::test(start_paused = true)]
async fn runs_merges_and_windows_agree_with_a_map() {
    for (seed, keys, per_run) in [(1, 1, 256), (2, 40, 70), (3, 3_000, 512), (4, 500, 4_096)] {
        let (messages, (_, _, index)) = (random_messages(seed, 9_000, keys), new_index());
        for (number, part) in messages.chunks(per_run).enumerate() {
            add(&index, part);
            if part.len() == per_run {
                index.flush().await.unwrap();
            }
            let runs =
                index.runs_to_merge(if number % 13 == 1 { MergePolicy::Idle } else { MergePolicy::Normal });
            if !runs.is_empty() {
                index.merge(&runs, MessageId(0)).await.unwrap();
            }
        }
        let newest = |count: usize| {
            BTreeMap::from_iter(
                messages[..count].iter().zip(1_u64..).map(|(&(key, deletes), id)| (key, (id, deletes))),
            )
        };
        for (key, (id, _)) in newest(9_000).into_iter().step_by(7) {
            assert_eq!(index.find(&key).await, Ok((Some(MessageId(id)), MessageId(9_001))), "{seed}");
        }
        assert_eq!(index.find(b"other").await.unwrap().0, None);

        let remains = |&(id, deletes): &(u64, Deletes)| id >= 6_000 || matches!(deletes, Never | AtMs(9_000));
        let mut expected = Vec::from_iter(newest(8_000).into_values().filter(remains).map(|(id, _)| id));
        expected.sort_unstable();
        for window_bytes in [2_000, 1 << 20] {
            assert_eq!(kept(&index, plan(8_001, 6_000), window_bytes).await, expected, "{seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn messages_beyond_the_bound_replace_nothing_and_the_last_one_stays() {
    let (_, _, index) = new_index();
    add(&index, &[(*b"aa", Never), (*b"aa", Never), (*b"bb", Never), (*b"bb", Always), (*b"aa", Never)]);
    assert_eq!(kept(&index, plan(5, 5), 1 << 20).await, [2, 4]);
    assert_eq!(kept(&index, plan(6, 4), 1 << 20).await, [4, 5]);
    assert_eq!(kept(&index, plan(6, 5), 1 << 20).await, [5]);
    let mut selection = Selection::new(index.snapshot(), plan(6, 4), None, 1 << 20);
    assert_eq!(selection.skip_removed(MessageId::FIRST).await, Ok(MessageId(4)));
}

#[tokio::test(start_paused = true)]
async fn little_garbage_is_due_only_if_the_options_require_it() {
    let (_, _, index) = new_index();
    add(&index, &Vec::from_iter((0..50_u16).map(|key| (key.to_be_bytes(), Never))));
    add(&index, &[([0, 0], Never), (*b"bb", Always), (*b"cc", Always)]);
    let snapshot = index.snapshot();
    for (overdue_below, tombstones_below, is_due) in
        [(51, 0, false), (52, 0, true), (0, 52, false), (0, 53, true)]
    {
        let plan = CompactionPlan { overdue_below, ..plan(54, tombstones_below) };
        let estimate = Estimate::scan(&snapshot, plan, MessageId(0), Duration::MAX, None).await.unwrap();
        assert_eq!((estimate.removable_bytes, estimate.is_due(true)), (200, is_due), "{plan:?}");
    }
    let tenth = Estimate { removable_bytes: 100, kept_bytes: 900, ..Estimate::default() };
    assert!(tenth.is_due(true) && !tenth.is_due(false));
}

#[tokio::test(start_paused = true)]
async fn ttl_requires_a_compaction_one_maximum_lag_after_its_end() {
    let (_, _, index) = new_index();
    add(&index, &[(*b"aa", AtMs(1_000)), (*b"bb", Never)]);
    let (snapshot, plan) = (index.snapshot(), CompactionPlan { overdue_below: 3, ..plan(3, 3) });
    for (lag_ms, is_required) in [(4_001, false), (4_000, true)] {
        let lag_max = Duration::from_millis(lag_ms);
        let estimate = Estimate::scan(&snapshot, plan, MessageId(3), lag_max, None).await.unwrap();
        assert_eq!((estimate.is_required, estimate.can_change), (is_required, true), "{lag_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn restart_keeps_the_saved_runs_and_deletes_the_others() {
    let (storage, _, index) = new_index();
    add(&index, &[(*b"aa", Never)]);
    index.flush().await.unwrap();
    let mut batch = Batch::new();
    batch.put(keys::KEY_INDEXES, keys::topic_key(TopicId(7)), index.row());
    storage.write(batch).await.unwrap();
    add(&index, &[(*b"aa", Never)]);
    index.flush().await.unwrap();
    assert_eq!(storage.len(keys::KEY_BLOCKS), 2);

    let runs = RunStore::new(storage.clone(), Incarnation { counter: 2, random: 0 });
    let loaded = index::load(&runs).await.unwrap();
    assert_eq!(loaded[&TopicId(7)].find(b"aa").await, Ok((Some(MessageId(1)), MessageId(2))));
    assert_eq!(storage.len(keys::KEY_BLOCKS), 1);

    drop(loaded);
    let mut batch = Batch::new();
    runs.delete_unused(&mut batch);
    storage.write(batch).await.unwrap();
    assert!(storage.is_empty(keys::KEY_BLOCKS));
}

#[tokio::test(start_paused = true)]
async fn missing_block_fails_scans_and_searches() {
    for missing in 0..3 {
        let ((storage, _, index), messages) = (new_index(), random_messages(1, 700, 60_000));
        add(&index, &messages);
        index.flush().await.unwrap();
        let end = Bytes::from_static(&[0xff; 16]);
        let blocks = storage.scan(keys::KEY_BLOCKS, Bytes::new(), end, ScanLimit::rows(3)).await.unwrap();
        let mut batch = Batch::new();
        batch.delete(keys::KEY_BLOCKS, blocks[missing].0.clone());
        storage.write(batch).await.unwrap();

        assert!(
            Estimate::scan(&index.snapshot(), plan(701, 0), MessageId(0), Duration::MAX, None).await.is_err()
        );
        assert!(index.is_corrupt());
        for (key, _) in messages.iter().step_by(10) {
            assert!(!index.find(key).await.is_ok_and(|(id, _)| id.is_none()), "{missing}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scans_return_small_sorted_slices() {
    let (_, _, index) = new_index();
    for seed in 0..3 {
        index.flush().await.unwrap();
        add(&index, &random_messages(seed, 5_000, 60_000));
    }
    let (mut merge, mut all) = (index.snapshot().entries().await, Vec::new());
    while let Some(entries) = merge.next().await.unwrap() {
        assert!(entries.len() < 4_200, "{}", entries.len());
        all.extend(entries);
    }
    assert!(all.len() == 15_000 && all.is_sorted());
}

/// Takes 50 ms inside its polls, and returns the number of milliseconds in which it was paced.
async fn busy() -> u32 {
    let mut paced_ms = 0;
    for _ in 0..50 {
        paced_ms += u32::from(is_paced());
        advance(Duration::from_millis(1)).await;
    }
    paced_ms
}

#[tokio::test(start_paused = true)]
async fn budget_shares_an_eighth_of_the_time_unless_it_is_lifted() {
    let (budget, started) = (
        Budget::new(crate::Options::default().compaction_rate_limit, &trunkline_ports::Load::default()),
        Instant::now(),
    );
    assert_eq!(tokio::join!(budget.run(busy()), budget.run(busy())), (50, 50));
    assert!((780..820).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
    assert!((1..20).contains(&budget.run_for(Duration::from_millis(80), busy()).await));

    // Waiting is free.
    let (started, second) = (Instant::now(), Duration::from_secs(1));
    budget.run(sleep(second)).await;
    budget.update(Load { is_written: true, are_merges_late: true, ..Load::default() });
    assert_eq!(budget.run(busy()).await, 0);
    assert!(started.elapsed() < second + Duration::from_millis(60));
}

#[tokio::test(start_paused = true)]
async fn budget_grows_with_new_messages_and_applies_only_during_writes() {
    let budget =
        Budget::new(crate::Options::default().compaction_rate_limit, &trunkline_ports::Load::default());
    let mut activity = WriteActivity::new();
    assert!(activity.is_written(0));
    sleep(Duration::from_secs(10)).await;
    budget.update(Load { is_written: activity.is_written(0), ..Load::default() });
    assert_eq!(budget.run(busy()).await, 0);

    // These messages add another eighth of a core.
    budget.update(Load {
        is_written: activity.is_written(1),
        messages_per_second: 15_625,
        are_merges_late: false,
    });
    let started = Instant::now();
    assert_eq!(budget.run(busy()).await, 50);
    assert!((170..220).contains(&started.elapsed().as_millis()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn backlog_merges_64_runs_at_once() {
    let (_, _, index) = new_index();
    for _ in 0..64 {
        assert!(index.runs_to_merge(MergePolicy::Backlog).is_empty());
        add(&index, &[(*b"aa", Never)]);
        index.flush().await.unwrap();
    }
    assert_eq!(index.runs_to_merge(MergePolicy::Backlog).len(), 64);
}

#[test]
fn index_is_incomplete_inside_the_compacted_part() {
    let (_, _, index) = new_index();
    index.add(std::iter::empty(), MessageId(40), MessageId(60));
    assert_eq!(index.complete_below(), MessageId(0));
    index.add(std::iter::empty(), MessageId(60), MessageId(60));
    assert_eq!(index.complete_below(), MessageId(60));
}

#[tokio::test(start_paused = true)]
async fn trigger_scans_again_only_after_a_relevant_change() {
    let (at, old, mut trigger) = (Instant::now(), plan(1_001, 0), Trigger::default());
    let idle = Observed { at, totals: Totals { bytes: 40 << 20, ..Totals::default() }, is_idle: true };
    assert!(trigger.wants_scan(idle, &old));
    let estimate = Estimate { entries: 1_000, kept_bytes: 40 << 20, ..Estimate::default() };
    trigger.on_scan(idle, old, estimate, Duration::ZERO);

    let busy = |bytes| Observed { totals: Totals { bytes, ..idle.totals }, is_idle: false, ..idle };
    let later = Observed { at: at + Duration::from_secs(3_600), ..idle };
    for (now, plan, expected) in [
        (idle, plan(1_011, 0), false),
        (idle, plan(1_012, 0), true),
        (idle, plan(1_001, 5), true),
        (idle, CompactionPlan { overdue_below: 5, ..old }, true),
        (busy(49 << 20), plan(2_000, 0), false),
        (busy(50 << 20), plan(2_000, 0), true),
        (later, old, false),
        (later, plan(1_002, 0), true),
    ] {
        assert_eq!(trigger.wants_scan(now, &plan), expected, "{now:?} {plan:?}");
    }
    let minute = Duration::from_secs(60);
    assert!(!trigger.wants_plan(idle, minute) && trigger.wants_plan(later, minute));
    trigger.on_view(7, minute);
    let views = [(idle, 7), (idle, 8), (later, 7)].map(|(now, revision)| trigger.wants_view(now, revision));
    assert_eq!(views, [false, true, true]);
}

#[test]
fn size_limit_keeps_at_least_its_bytes() {
    let mut boundaries = Boundaries::default();
    (0..3_000).for_each(|batch| boundaries.add(MessageId(batch * 10 + 1), 100));
    let excess = [0, 400, 401, 300_000, 300_001].map(|limit| boundaries.excess_below(limit).0);
    assert_eq!(excess, [0, 29_961, 29_921, 1, 0]);
}
