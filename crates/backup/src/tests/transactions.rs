//! A job writes to two partitions in each transaction, and commits the number of its transactions as offsets in two topics.

use super::cluster::Transactions;
use super::*;

const PARTITIONS: [&str; 2] = ["ledger", "ledger:1"];
const INPUTS: [&str; 2] = ["ledger", "orders"];

fn with_transactions<T>(cluster: &FakeCluster, access: impl FnOnce(&mut Transactions) -> T) -> T {
    access(cluster.transactions.borrow_mut().get_or_insert_default())
}

/// Makes the job's next write, or commits unless that is paused.
fn step(cluster: &FakeCluster) {
    let (commits, is_paused) = with_transactions(cluster, |all| (all.commits, all.is_paused));
    if let Some(name) = PARTITIONS.into_iter().find(|name| cluster.topic(name).content.next_id == commits + 1)
    {
        push(cluster, name, 1);
        with_transactions(cluster, |all| all.numbers.insert((name.to_owned(), commits + 1), all.number()));
    } else if !is_paused {
        with_transactions(cluster, |all| all.commits += 1);
        set_offsets(cluster, commits + 1);
    }
}

fn set_offsets(cluster: &FakeCluster, commits: u64) {
    let offsets = vec![v1::CommittedOffset { offset: commits.cast_signed(), ..Default::default() }];
    let saved = v1::SavedOffsets { consumer_group: "job".to_owned(), owner: 0, offsets };
    for name in INPUTS {
        cluster.topic(name).content.offsets = vec![saved.clone()];
    }
}

/// Returns a cluster with four committed transactions, in which the job makes a step before every `period` calls.
fn running_job(period: usize) -> FakeCluster {
    let (cluster, mut calls) = (FakeCluster::new(1), 0_usize);
    cluster.grow("ledger", 2);
    (0..12).for_each(|_| step(&cluster));
    cluster.before_calls(move |cluster, _| {
        calls += 1;
        if calls.is_multiple_of(period) {
            step(cluster);
        }
        Ok(())
    });
    cluster
}

/// Returns the transactions that both partitions have, and panics if one has more.
fn whole_transactions(topics: &BTreeMap<String, Content>) -> u64 {
    let [first, second] =
        PARTITIONS.map(|name| topics[name].messages.values().filter(|saved| !saved.aborted).count());
    assert_eq!(first, second);
    first as u64
}

async fn restored_transactions(location: &Location) -> u64 {
    let topics = restored(location, None).await;
    let count = whole_transactions(&topics);
    assert_eq!(INPUTS.map(|name| topics[name].offsets[0].offsets[0].offset), [count.cast_signed(); 2]);
    count
}

#[tokio::test]
async fn each_backup_has_whole_transactions_and_their_offsets() {
    for period in 1..8 {
        let (cluster, location) = (running_job(period), Location::in_memory());
        for _ in 0..4 {
            let before = with_transactions(&cluster, |all| all.commits);
            assert!(back_up(&cluster, &location).await.unwrap().missing.is_empty());
            assert!(restored_transactions(&location).await >= before, "{period}");
            assert!(!with_transactions(&cluster, |all| all.is_paused));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backup_waits_for_the_offsets_of_a_committed_transaction() {
    let (cluster, location) = (running_job(usize::MAX), Location::in_memory());
    with_transactions(&cluster, |all| all.pending = vec![all.numbers[&("ledger".to_owned(), 4)]]);
    set_offsets(&cluster, 3);
    cluster.before("offsets", 5, |cluster| {
        with_transactions(cluster, |all| all.pending.clear());
        set_offsets(cluster, 4);
    });
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(restored_transactions(&location).await, 4);
}

#[tokio::test]
async fn backup_fails_if_commits_pass_every_pause() {
    let (cluster, location) = (running_job(usize::MAX), Location::in_memory());
    cluster.before_calls(|cluster, _| {
        with_transactions(cluster, |all| all.commits += 1);
        Ok(())
    });
    assert!(back_up(&cluster, &location).await.unwrap_err().to_string().contains("run the backup again"));
    assert!(!with_transactions(&cluster, |all| all.is_paused));
}

#[tokio::test]
async fn failed_backup_resumes_the_commits() {
    let (cluster, location) = (running_job(usize::MAX), Location::in_memory());
    cluster.before_calls(|cluster, method| {
        let is_paused = with_transactions(cluster, |all| all.is_paused);
        with_transactions(cluster, |all| all.commits += 1);
        if is_paused && method == "offsets" { Err(Status::aborted("interrupted")) } else { Ok(()) }
    });
    assert!(back_up(&cluster, &location).await.unwrap_err().to_string().contains("interrupted"));
    assert!(!with_transactions(&cluster, |all| all.is_paused));
}

/// Returns a cluster in which a transaction commits and is compacted in one partition before the read with this number.
fn compacted_before_read(nth: usize) -> FakeCluster {
    let cluster = running_job(usize::MAX);
    cluster.topic("ledger").options.set_cleanup_policy(v1::CleanupPolicy::Compact);
    step(&cluster);
    cluster.before("read", nth, |cluster| {
        step(cluster);
        step(cluster);
        cluster.topic("ledger").compact(&[], 0);
    });
    cluster
}

#[tokio::test]
async fn compaction_adds_no_part_of_a_transaction_to_a_backup() {
    for nth in 1..4 {
        let (cluster, location) = (compacted_before_read(nth), Location::in_memory());
        assert!(back_up(&cluster, &location).await.unwrap().missing.is_empty());
        assert!(restored_transactions(&location).await >= 4);
    }
}

#[tokio::test]
async fn export_has_whole_transactions() {
    let mut clusters = Vec::from_iter((1..8).map(compacted_before_read));
    for period in 1..8 {
        clusters.extend([running_job(period), running_job(period)]);
        clusters.last().unwrap().topic("ledger").options.set_cleanup_policy(v1::CleanupPolicy::Compact);
    }
    for cluster in clusters {
        let (mut text, target) = (Vec::new(), FakeCluster::new(2));
        export(&cluster, "ledger", &[], &mut text, QUIET).await.unwrap();
        import(&target, "ledger", &text[..], QUIET).await.unwrap();
        assert!(whole_transactions(&target.contents()) >= 4);
    }
}
