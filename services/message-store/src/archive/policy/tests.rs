use std::sync::Arc;

use trunkline_api::v1::CleanupPolicy;
use trunkline_ordering::store::SizeTracker;
use trunkline_types::TopicId;

use super::*;

const MIB: u64 = 1 << 20;
const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: u64 = 24 * 60;
const FULL_DISK: Option<ShortDisk> = Some(ShortDisk { free_bytes: 0, is_nearly_full: true, partitions: 1 });

/// Returns a partition with `count` messages of `bytes` each. Message n was committed at minute n.
fn partition(count: u64, bytes: u64, options: TopicOptions) -> LocalPartition {
    let mut sizes = SizeTracker::new(options.retention_bytes, MessageId::FIRST);
    (0..count).for_each(|_| sizes.add(1, bytes));
    LocalPartition {
        topic: TopicId(1 << 16),
        ids: MessageId::range(1..count + 1),
        sizes,
        options: Arc::new(options),
        has_compacted_part: false,
        aborted_below: MessageId(0),
        next_serial: 0,
        first_object: None,
        last_object: None,
    }
}

fn ages(policy: &Policy<'_>, minute: u64) -> Ages {
    let (marks, time) = (policy.marks(), |id: MessageId| id.0 * MINUTE_MS);
    let commit_times = Marks {
        oldest: time(marks.oldest),
        small_object: time(marks.small_object),
        full_object: marks.full_object.map(time),
        over_limit: marks.over_limit.map(time),
    };
    let aged = policy.aged_until_ms(minute * MINUTE_MS).map_or(0, |ms| ms / MINUTE_MS);
    Ages { commit_times, aged_below: MessageId(aged + 1) }
}

fn due_below(
    partition: &LocalPartition,
    disk: Option<ShortDisk>,
    minute: u64,
    below: MessageId,
) -> Option<Due> {
    let policy = Policy::new(&ArchiveOptions::default(), partition, disk)?;
    policy.due(Some(&ages(&policy, minute)), below, minute * MINUTE_MS)
}

/// Returns the end of the eligible IDs, the number of due objects, and their MiB.
fn due(partition: &LocalPartition, disk: Option<ShortDisk>, minute: u64) -> Option<(u64, u64, u64)> {
    due_below(partition, disk, minute, MessageId::MAX).map(|due| (due.below.0, due.objects, due.bytes / MIB))
}

fn with_expiry(hours: u64) -> TopicOptions {
    TopicOptions {
        retention_age: Duration::from_secs(hours * 3_600).try_into().ok(),
        ..TopicOptions::default()
    }
}

#[test]
fn full_objects_are_due_after_the_local_retention() {
    let partition = partition(200, MIB, TopicOptions::default());
    assert_eq!(due(&partition, None, DAY_MINUTES + 63), None);
    assert_eq!(due(&partition, None, DAY_MINUTES + 64), Some((65, 1, 64)));
    assert_eq!(due(&partition, None, DAY_MINUTES + 500), Some((201, 3, 192)));
    assert_eq!(due(&partition, None, 2 * DAY_MINUTES + 1), Some((201, 4, 200)));
}

#[test]
fn remainder_waits_for_the_local_retention_but_at_most_a_day() {
    for (retention, wait) in [(10, 10), (7 * DAY_MINUTES, DAY_MINUTES)] {
        let local_retention_age = Duration::from_secs(retention * 60).try_into().ok();
        let partition = partition(5, MIB, TopicOptions { local_retention_age, ..TopicOptions::default() });
        assert_eq!(due(&partition, None, retention + wait), None);
        assert_eq!(due(&partition, None, retention + wait + 1), Some((6, 1, 5)));
    }
}

#[test]
fn tiny_remainder_stays_local() {
    assert_eq!(due(&partition(1_023, 1_024, TopicOptions::default()), FULL_DISK, 90 * DAY_MINUTES), None);
    let with_tiny_rest = partition(129, MIB / 2, TopicOptions::default());
    assert_eq!(due(&with_tiny_rest, FULL_DISK, 90 * DAY_MINUTES), Some((130, 1, 64)));
}

#[test]
fn next_aging_is_the_first_time_at_which_something_is_due() {
    for (count, bytes) in [(200, MIB), (5, MIB), (3_000, 512)] {
        let partition = partition(count, bytes, TopicOptions::default());
        let policy = Policy::new(&ArchiveOptions::default(), &partition, None).unwrap();
        let minute = policy.next_aging_ms(&ages(&policy, 0), 0).unwrap() / MINUTE_MS;
        assert_eq!(due(&partition, None, minute - 1), None, "{count}");
        assert_ne!(due(&partition, None, minute), None, "{count}");
    }
}

#[test]
fn local_size_limit_keeps_the_newest_messages() {
    let options = TopicOptions { local_retention_bytes: 100 * MIB, ..TopicOptions::default() };
    assert_eq!(due(&partition(163, MIB, options.clone()), None, 163), None);
    assert_eq!(due(&partition(164, MIB, options.clone()), None, 164), Some((65, 1, 64)));
    let idle = partition(110, MIB, TopicOptions { retention_age: with_expiry(30).retention_age, ..options });
    assert_eq!(due(&idle, None, DAY_MINUTES + 100), None);
    assert_eq!(due(&idle, None, DAY_MINUTES + 101), Some((11, 1, 10)));
}

/// Rule 19 of the design: restored messages count as new, so their age must not matter.
#[test]
fn nearly_full_disk_makes_new_messages_due() {
    let partition = partition(70, MIB, TopicOptions::default());
    assert_eq!(due(&partition, FULL_DISK, 70), Some((71, 2, 70)));
    let policy = Policy::new(&ArchiveOptions::default(), &partition, FULL_DISK).unwrap();
    assert_eq!(policy.due(None, MessageId::MAX, 0).map(|due| due.objects), Some(2), "without the ages");
}

#[test]
fn short_disk_keeps_the_messages_of_the_last_ten_minutes() {
    let partition = partition(70, MIB, TopicOptions::default());
    let short = Some(ShortDisk { free_bytes: MIB, is_nearly_full: false, partitions: 1 });
    assert_eq!(due(&partition, short, 10), None);
    assert_eq!(due(&partition, short, 70), Some((61, 1, 60)));
}

#[test]
fn remainders_wait_while_they_fit_in_the_free_space() {
    let partition = partition(10, MIB, TopicOptions::default());
    let disk = |partitions| Some(ShortDisk { free_bytes: 4_000 * MIB, is_nearly_full: true, partitions });
    assert_eq!(due(&partition, disk(99), 10), None);
    assert_eq!(due(&partition, disk(100), 10), Some((11, 1, 10)));
    assert_eq!(due(&partition, disk(1), DAY_MINUTES + 1), Some((11, 1, 10)));
}

#[test]
fn messages_that_expire_soon_stay_local_unless_the_disk_is_short() {
    let at = DAY_MINUTES + 100;
    let short_lived = partition(100, MIB, with_expiry(30));
    assert_eq!(due(&short_lived, None, at), None);
    assert_eq!(due(&short_lived, FULL_DISK, at), Some((101, 2, 100)));
    assert_eq!(due(&partition(100, MIB, with_expiry(31)), None, at), Some((101, 1, 64)));
    let awaited =
        TopicOptions { retain_until_acknowledged: with_expiry(240).retention_age, ..with_expiry(24) };
    assert_eq!(due(&partition(100, MIB, awaited), None, at), Some((101, 1, 64)));

    let limited = |local_retention_bytes| {
        let options =
            TopicOptions { retention_bytes: 128 * MIB, local_retention_bytes, ..TopicOptions::default() };
        partition(128, MIB, options)
    };
    assert_eq!(due(&limited(120 * MIB), None, 128), None);
    assert_eq!(due(&limited(64 * MIB), None, 128), Some((65, 32, 64)));
    assert_eq!(due(&limited(0), None, at), None, "the size limit removes messages of about this age");
    assert_eq!(due(&limited(0), None, 3 * DAY_MINUTES), Some((129, 64, 128)));
}

#[test]
fn object_holds_a_64th_of_the_size_limit_but_is_not_tiny() {
    for (limit, expected) in
        [(0, Some(64)), (1 << 40, Some(64)), (640 * MIB, Some(10)), (8 * MIB, Some(1)), (MIB - 1, None)]
    {
        let partition = partition(8, MIB, TopicOptions { retention_bytes: limit, ..TopicOptions::default() });
        let found = due_below(&partition, FULL_DISK, 8, MessageId::MAX);
        assert_eq!(found.map(|due| due.object_bytes / MIB), expected, "{limit}");
    }
}

#[test]
fn compacted_partitions_and_those_kept_local_are_never_due() {
    let compacted = TopicOptions { cleanup_policy: CleanupPolicy::Compact.into(), ..TopicOptions::default() };
    for partition in [
        partition(100, MIB, compacted),
        partition(100, MIB, TopicOptions { keep_local: true, ..TopicOptions::default() }),
        LocalPartition { has_compacted_part: true, ..partition(100, MIB, TopicOptions::default()) },
    ] {
        assert_eq!(due(&partition, FULL_DISK, 9 * DAY_MINUTES), None);
    }
}

#[test]
fn open_transactions_and_late_datacenters_limit_the_upload() {
    let all = partition(100, MIB / 2, TopicOptions::default());
    let held_back = LocalPartition { ids: MessageId::range(1..11), ..all.clone() };
    assert_eq!(due(&held_back, FULL_DISK, 100), Some((11, 1, 5)));
    assert_eq!(due_below(&all, FULL_DISK, 100, MessageId(11)).map(|due| due.bytes), Some(5 * MIB));
    assert_eq!(due_below(&all, FULL_DISK, 100, MessageId(2)), None, "a trickle makes no tiny objects");
}

#[test]
fn archived_messages_are_not_due_again() {
    let rest =
        LocalPartition { ids: MessageId::range(98..101), ..partition(100, MIB, TopicOptions::default()) };
    assert_eq!(due(&rest, FULL_DISK, 100), Some((101, 1, 3)));
}
