//! Tests that a restore loses no work, and that every operation reports what it has left out.

use std::cell::RefCell;
use std::rc::Rc;

use trunkline_types::access::Revocation;

use super::*;

fn only(topic: &str) -> RestoreOptions {
    RestoreOptions { topic: Some(topic.into()), ..Default::default() }
}

fn delete(cluster: &FakeCluster, topic: &str) {
    cluster.topics.borrow_mut().remove(topic);
}

/// Returns a cluster with three jobs, and a subscription whose dead-letter topic `to` does not exist yet.
fn job_queue(to: &str) -> FakeCluster {
    let cluster = FakeCluster::new(1);
    push(&cluster, "jobs", 3);
    cluster.topic("jobs").subscribe_with_dead_letters("worker", to);
    cluster
}

/// Moves the subscription's next job to the dead-letter topic `to`.
fn fail_job(cluster: &FakeCluster, to: &str) {
    push(cluster, to, 1);
    cluster.topic("jobs").content.subscriptions[0].position += 1;
}

#[tokio::test]
async fn job_that_fails_at_any_point_of_a_backup_is_kept() {
    for (to, exists) in [("dead", true), ("dead", false), ("rejected", true), ("rejected", false)] {
        let mut outcomes = BTreeSet::new();
        for failing_call in 1.. {
            let (cluster, location) = (job_queue(to), Store::default().location());
            if exists {
                cluster.topic(to);
            }
            let mut calls = 0;
            cluster.before_calls(move |cluster, _| {
                calls += 1;
                if calls == failing_call {
                    fail_job(cluster, to);
                }
                Ok(())
            });
            back_up(&cluster, &location).await.unwrap();
            if cluster.topic("jobs").content.subscriptions[0].position == 0 {
                break;
            }
            let topics = restored(&location, None).await;
            let is_passed = topics["jobs"].subscriptions[0].position == 1;
            let is_dead = topics.get(to).is_some_and(|topic| topic.messages.len() == 1);
            assert!(is_dead || !is_passed, "{to}, {exists}, call {failing_call}");
            outcomes.insert(is_passed);
        }
        assert_eq!(outcomes.len(), 2, "the job has failed both before and after its subscription was read");
    }
}

#[tokio::test]
async fn no_message_is_copied_before_all_last_ids_are_read() {
    let (cluster, calls) = (FakeCluster::new(1), Rc::new(RefCell::new(Vec::new())));
    (0..40).for_each(|number| push(&cluster, &format!("topic-{number}"), 1));
    let log = calls.clone();
    cluster.before_calls(move |_, method| {
        log.borrow_mut().push(method.to_owned());
        Ok(())
    });
    back_up(&cluster, &Store::default().location()).await.unwrap();
    let mut steps = calls.take();
    steps.dedup();
    assert_eq!(steps[steps.len() - 3..], ["subscriptions", "range", "read"]);
}

#[tokio::test]
async fn message_that_is_released_after_it_was_saved_is_restored_once() {
    let (cluster, location) = (FakeCluster::new(1), Store::default().location());
    for (payload, is_large) in [(b"a", false), (b"b", true), (b"c", true), (b"d", false)] {
        cluster.topic("orders").push_delayed(payload, is_large);
    }
    cluster.before("subscriptions", 1, |cluster| {
        [1, 3].into_iter().for_each(|at| cluster.topic("orders").release(at))
    });
    back_up(&cluster, &location).await.unwrap();
    let content = restored(&location, None).await.remove("orders").unwrap();
    assert_eq!(content.messages, cluster.topic("orders").content.messages);
    let waiting = content
        .waiting
        .into_iter()
        .flatten()
        .map(|(saved, large)| large.unwrap_or_else(|| saved.received.unwrap().message.unwrap().payload));
    assert_eq!(Vec::from_iter(waiting), ["a", "c"]);
}

#[tokio::test]
async fn early_expiry_is_a_gap_only_if_a_subscription_needs_the_messages() {
    for (position, is_complete) in [(3, true), (1, false)] {
        let cluster = job_queue("dead");
        cluster.topic("jobs").content.subscriptions[0].position = position;
        cluster.before("range", 2, |cluster| cluster.topic("jobs").trim(4));
        let backup = back_up(&cluster, &Store::default().location()).await.unwrap();
        assert_eq!(backup.missing.is_empty(), is_complete, "position {position}");
    }
}

/// Returns a cluster whose topic always has 20 messages. Before each read, `count` new ones replace the oldest.
fn at_retention_limit(count: usize) -> FakeCluster {
    let cluster = FakeCluster::new(1);
    push(&cluster, "events", 20);
    cluster.topic("events").subscribe("abandoned", 0);
    cluster.before_calls(move |cluster, method| {
        if method == "read" {
            push(cluster, "events", count);
            let next_id = cluster.topic("events").content.next_id;
            cluster.topic("events").trim(next_id - 20);
        }
        Ok(())
    });
    cluster
}

#[tokio::test]
async fn topic_at_its_retention_limit_is_saved_in_full() {
    let (cluster, location) = (at_retention_limit(1), Store::default().location());
    let backup = create(&cluster, &location, &FULL, QUIET).await.unwrap();
    assert_eq!(backup.missing, []);
    assert_eq!((backup.messages, backup.expired.len(), backup.skipped_topics.len()), (20, 1, 0));
    assert!(cluster.messages_read.get() < 30, "the second pass reuses the messages of the first");
    assert_eq!(restored(&location, None).await["events"].messages.len(), 20);
}

#[tokio::test]
async fn backup_that_is_slower_than_retention_ends_incomplete() {
    let backup = back_up(&at_retention_limit(15), &Store::default().location()).await.unwrap();
    assert_eq!((backup.missing.len(), backup.expired.len()), (1, 0));
}

#[tokio::test]
async fn incomplete_backup_is_reported_and_displaces_no_complete_one() {
    let (cluster, _, location) = backed_up().await;
    for earliest in [10, 14] {
        push(&cluster, "orders", 4);
        cluster.before("read", 1, move |cluster| cluster.topic("orders").trim(earliest));
        back_up(&cluster, &location).await.unwrap();
    }
    let missing = list(&location).await.unwrap().remove(2).missing;
    assert_eq!(missing.len(), 1);
    assert_eq!(verify(&location, None, QUIET).await.unwrap().missing, missing);
    for (options, expected) in [
        (RestoreOptions::default(), &missing[..]),
        (only("orders"), &missing[..]),
        (only("empty"), &missing[..0]),
    ] {
        assert_eq!(
            restore(&FakeCluster::new(2), &location, &options, QUIET).await.unwrap().missing,
            expected
        );
    }
    assert_eq!(prune(&location, &KEEP_ONE).await.unwrap().retained, [1, 3]);
    let next = back_up(&cluster, &location).await.unwrap();
    assert_eq!(next.missing, []);
    assert_eq!(prune(&location, &KEEP_ONE).await.unwrap().retained, [next.number]);
}

#[tokio::test]
async fn restore_of_one_topic_names_absent_dead_letters() {
    let (cluster, location) = (job_queue("dead"), Store::default().location());
    fail_job(&cluster, "dead");
    back_up(&cluster, &location).await.unwrap();
    let absent = async |target: &FakeCluster| {
        let options = RestoreOptions { rename: Some("copy".into()), dry_run: true, ..only("jobs") };
        restore(target, &location, &options, QUIET).await.unwrap().absent_dead_letter_topics
    };
    assert!(absent(&cluster).await.is_empty());
    delete(&cluster, "dead");
    assert_eq!(absent(&cluster).await, ["dead"]);
    cluster.topic("dead");
    assert_eq!(absent(&cluster).await, ["dead"], "another topic has the name");
    delete(&cluster, "dead");
    restore(&cluster, &location, &only("dead"), QUIET).await.unwrap();
    assert!(absent(&cluster).await.is_empty());
}

#[tokio::test]
async fn name_of_several_topics_needs_a_backup_number() {
    let (cluster, _, location) = backed_up().await;
    delete(&cluster, "orders");
    restore(&cluster, &location, &only("orders"), QUIET).await.unwrap();
    back_up(&cluster, &location).await.unwrap();
    delete(&cluster, "orders");
    let planned =
        restore(&cluster, &location, &RestoreOptions { dry_run: true, ..only("orders") }, QUIET).await;
    assert_eq!(planned.unwrap().backup, 2, "a restored topic replaces its source");

    push(&cluster, "orders", 1);
    back_up(&cluster, &location).await.unwrap();
    delete(&cluster, "orders");
    let problem = restore(&cluster, &location, &only("orders"), QUIET).await.unwrap_err().to_string();
    assert!(
        problem.contains("--backup 3 (") && problem.contains("messages: 1) or --backup 2 ("),
        "{problem}"
    );
    let report =
        restore(&cluster, &location, &RestoreOptions { backup: Some(2), ..only("orders") }, QUIET).await;
    assert_eq!(report.unwrap().topics[0].partitions[0].last_id, 8);
}

#[tokio::test]
async fn repeated_restore_fails_once_the_topic_has_changed() {
    let changes: [fn(&FakeCluster); 3] = [
        |cluster| cluster.topic("orders").trim(3),
        |cluster| cluster.topic("orders").content.subscriptions[0].position = 8,
        |cluster| cluster.topic("orders").content.subscriptions.clear(),
    ];
    let (_, _, location) = backed_up().await;
    for change in changes {
        let target = FakeCluster::new(2);
        for already_restored in [false, true] {
            let report = restore(&target, &location, &only("orders"), QUIET).await.unwrap();
            assert_eq!(report.topics[0].already_restored, already_restored);
        }
        change(&target);
        assert!(matches!(
            restore(&target, &location, &only("orders"), QUIET).await,
            Err(Error::TopicChanged(_))
        ));
    }
}

#[tokio::test]
async fn restore_adds_only_a_policy_that_was_listed() {
    let (cluster, _, location) = backed_up().await;
    let grant = |permission| Grant { permission, prefix: Default::default(), exact: false };
    let mut forged = cluster.policy.take();
    forged.grants.insert("job".parse().unwrap(), [Permission::Admin, Permission::Operate].map(grant).into());
    forged.default_quota.streams = Some(0);
    forged.revocations.add(&Revocation::Principal("admin".parse().unwrap(), u64::MAX));
    cluster.policy.replace(forged);
    back_up(&cluster, &location).await.unwrap();

    let target = FakeCluster::new(2);
    restore(&target, &location, &RestoreOptions::default(), QUIET).await.unwrap();
    assert!(target.policy.borrow().is_initial());

    let plan = plan_policy(&target, &location, None, true).await.unwrap();
    let expected = [
        r#"the default quota {"streams":0}"#,
        "the grant of push on orders* to shop",
        "the revocation of the credentials of admin that were issued until 9999-12-31T23:59:59Z",
    ];
    assert_eq!(plan.added, expected);
    assert_eq!(plan.withheld, ["the grant of admin on * to job", "the grant of operate on * to job"]);
    let options = RestoreOptions { policy: Some(plan.add), ..Default::default() };
    restore(&target, &location, &options, QUIET).await.unwrap();
    let repeated = plan_policy(&target, &location, None, true).await.unwrap();
    assert_eq!((repeated.added, repeated.withheld), (Vec::new(), plan.withheld));
}

#[tokio::test]
async fn plan_undoes_no_known_revocation() {
    let (cluster, _, location) = backed_up().await;
    let shop = ["the grant of push on orders* to shop"];
    cluster.policy.take();
    let plan = plan_policy(&cluster, &location, None, false).await.unwrap();
    assert_eq!(plan.withheld, shop);
    assert!(plan.add.is_initial());
    assert_eq!(plan_policy(&cluster, &location, None, true).await.unwrap().added, shop);

    let revocation = Revocation::Principal("shop".parse().unwrap(), 7);
    cluster.policy.borrow_mut().revocations.add(&revocation);
    back_up(&cluster, &location).await.unwrap();
    for force in [false, true] {
        let plan = plan_policy(&FakeCluster::new(2), &location, Some(1), force).await.unwrap();
        assert!(plan.add.revocations.includes(&revocation));
        assert_eq!((plan.add.grants.is_empty(), plan.withheld.is_empty()), (!force, force));
    }
}

#[tokio::test]
async fn export_and_import_count_the_messages_that_they_lack() {
    let (cluster, mut output) = (source(), Vec::new());
    cluster.before("read", 2, |cluster| cluster.topic("orders").trim(6));
    assert_eq!(export(&cluster, "orders", &[], &mut output, QUIET).await.unwrap().expired, 2);
    assert_eq!(import(&FakeCluster::new(2), "copy", &output[..], QUIET).await.unwrap().lost, 2);
}

#[tokio::test]
async fn repeated_import_compares_the_messages() {
    let (cluster, target) = (job_queue("dead"), FakeCluster::new(2));
    let mut output = Vec::new();
    export(&cluster, "jobs", &[], &mut output, QUIET).await.unwrap();
    for already_restored in [false, true] {
        let report = import(&target, "copy", &output[..], QUIET).await.unwrap();
        assert_eq!(report.topic.already_restored, already_restored);
    }
    let edited = String::from_utf8(output).unwrap().replace("key-3", "other");
    assert!(matches!(import(&target, "copy", edited.as_bytes(), QUIET).await, Err(Error::TopicChanged(_))));
}

#[tokio::test]
async fn prune_keeps_the_source_of_a_restore_until_its_topic_is_saved() {
    let (cluster, _, location) = backed_up().await;
    delete(&cluster, "orders");
    back_up(&cluster, &location).await.unwrap();
    cluster.before_calls(
        |_, method| if method == "restore" { Err(Status::aborted("interrupted")) } else { Ok(()) },
    );
    restore(&cluster, &location, &only("orders"), QUIET).await.unwrap_err();
    assert_eq!(prune(&location, &KEEP_ONE).await.unwrap().retained, [1, 2], "no backup has seen the restore");
    for _ in 0..2 {
        back_up(&cluster, &location).await.unwrap();
    }
    assert_eq!(prune(&location, &KEEP_ONE).await.unwrap().retained, [1, 4]);

    cluster.before_calls(|_, _| Ok(()));
    restore(&cluster, &location, &only("orders"), QUIET).await.unwrap();
    back_up(&cluster, &location).await.unwrap();
    assert_eq!(prune(&location, &KEEP_ONE).await.unwrap().retained, [6]);
}
