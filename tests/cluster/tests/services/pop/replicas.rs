//! Replica selection and failover for Pop and Read.

use super::*;

#[tokio::test(start_paused = true)]
async fn data_loss_requires_all_replicas_corrupt() {
    let cluster = TestCluster::with_backlog(3).await;
    cluster.stores("nyc", "t")[0].corrupt(2);
    let deliveries = cluster.pop("nyc", "a", Vec::new(), 3, 1_000).await.unwrap();
    assert_eq!(ids(&deliveries), [1], "the intact prefix is delivered");
    let more = cluster.pop("nyc", "a", tokens(&deliveries), 3, 1_000).await.unwrap();
    assert_eq!(ids(&more), [2, 3]);
    cluster.topics.push("t", 1).await;
    for datacenter in ["nyc", "mci", "sea"] {
        cluster.stores(datacenter, "t").iter().for_each(|store| store.corrupt(5));
    }
    cluster.topics.push("t", 1).await;
    let fourth = cluster.pop("nyc", "a", tokens(&more), 9, 1_000).await.unwrap();
    assert_eq!(ids(&fourth), [4]);
    let lost = cluster.pop("nyc", "a", tokens(&fourth), 9, 5_000).await.unwrap_err();
    assert_eq!(lost.code(), Code::DataLoss);
    assert!(lost.message().contains("message 5"), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn lost_message_is_reported_and_skipped() {
    let cluster = TestCluster::with_backlog(3).await;
    cluster.declare_lost(2);
    let timeout = Duration::from_secs(10);
    let expired_ids =
        |expired: &[v1::ExpiredRange]| expired.iter().flat_map(|range| range.from..range.to).collect();
    let pop = pop_request();
    let mut read = v1::ReadRequest { from: 1, ..read_request() };
    let (mut popped, mut lost): (Vec<u64>, Vec<u64>) = Default::default();
    for expected in [(vec![1], vec![]), (vec![], vec![2]), (vec![3], vec![]), (vec![], vec![])] {
        let page = cluster.call("nyc", pop_service::READ, &read, timeout).await.unwrap();
        let messages: Vec<u64> = page.messages.iter().map(|message| message.message_id).collect();
        assert_eq!((messages, expired_ids(&page.expired)), expected);
        read.from = page.next;
        let response = cluster.call("nyc", pop_service::POP, &pop, timeout).await.unwrap();
        popped.extend(ids(&response.deliveries));
        lost.append(&mut expired_ids(&response.expired));
    }
    assert_eq!((popped, lost), (vec![1, 3], vec![2]));
    assert_eq!(cluster.describe("nyc").await.unwrap().0.position, 3);
}

#[tokio::test(start_paused = true)]
async fn previous_fits_tokens_of_full_response() {
    let cluster = TestCluster::with_backlog(1_003).await;
    cluster.topics.trim("t", 3).await;
    let (topic, consumer, client_id) = ("t".to_owned(), "c".to_owned(), "a".to_owned());
    let mut pop = v1::PopRequest { topic, consumer, client_id, max_messages: 1_000, ..Default::default() };
    let full = cluster.call("nyc", pop_service::POP, &pop, Duration::from_secs(10)).await.unwrap();
    pop.ack_tokens = tokens(&full.deliveries);
    pop.ack_tokens.extend(full.expired.into_iter().map(|range| range.token));
    assert_eq!(pop.ack_tokens.len(), 1_001);
    let rest = cluster.call("nyc", pop_service::POP, &pop, Duration::from_secs(10)).await.unwrap();
    assert_eq!((ids(&rest.deliveries), rest.expired), (vec![1_003], vec![]));
}

#[tokio::test(start_paused = true)]
async fn reads_fail_over_to_remote_stores() {
    let cluster = TestCluster::subscribed().await;
    for store in cluster.stores("nyc", "t") {
        store.process.crash();
    }
    cluster.topics.push("t", 2).await;
    assert_eq!(ids(&cluster.pop("nyc", "a", Vec::new(), 9, 5_000).await.unwrap()), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn locally_missing_messages_are_read_remotely() {
    let cluster = TestCluster::with_backlog(1).await;
    cluster.hold_back_nyc();
    cluster.topics.push("t", 2).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&first), [1]);
    let began = Instant::now();
    assert_eq!(ids(&cluster.pop("nyc", "a", tokens(&first), 9, 9_000).await.unwrap()), [2, 3]);
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn brief_lag_causes_no_remote_read() {
    let cluster = TestCluster::with_backlog(1).await;
    cluster.hold_back_nyc();
    cluster.topics.push("t", 2).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    assert_eq!(ids(&first), [1]);
    // Pops that do not wait return nothing yet, and cause no remote read.
    for _ in 0..5 {
        assert_eq!(ids(&cluster.pop("nyc", "a", tokens(&first), 9, 0).await.unwrap()), [0; 0]);
    }
    cluster.network.heal_all();
    assert_eq!(ids(&cluster.pop("nyc", "a", tokens(&first), 9, 9_000).await.unwrap()), [2, 3]);
    assert_eq!(cluster.metric("nyc", "pop_remote_reads_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn lagging_store_delays_only_one_message() {
    let cluster = TestCluster::subscribed().await;
    cluster.topics.hold_back_records(cluster.stores("nyc", "t")[0]);
    let (mut took, mut last) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        let push = async {
            sleep(Duration::from_millis(300)).await;
            cluster.topics.push("t", 1).await;
            Instant::now()
        };
        let (popped, pushed) = tokio::join!(cluster.pop("nyc", "a", last, 1, 9_000), push);
        took.push(pushed.elapsed());
        last = tokens(&popped.unwrap());
    }
    // The wait begins when the message has its ID, a little before the push returns.
    assert!(took[0] >= READ_THROUGH_AFTER * 3 / 4, "{took:?}");
    assert!(took[1..].iter().all(|took| *took < READ_THROUGH_AFTER / 4), "{took:?}");
    assert_eq!(cluster.metric("nyc", "pop_remote_reads_total"), 0);
}

#[tokio::test(start_paused = true)]
async fn nonblocking_pops_bypass_lagging_stores() {
    let cluster = TestCluster::subscribed().await;
    cluster.hold_back_nyc();
    cluster.topics.push("t", 2).await;
    let (began, mut got) = (Instant::now(), Vec::new());
    while got.is_empty() {
        got = ids(&cluster.pop("nyc", "a", Vec::new(), 9, 0).await.unwrap());
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(got, [1, 2]);
    // Each of the two local stores gets the grace period, one after the other.
    let took = began.elapsed();
    assert!(READ_THROUGH_AFTER * 2 <= took && took < READ_THROUGH_AFTER * 3, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn topic_lookup_survives_hung_voter() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    cluster.nodes["nyc-message-id-1"].process.pause();
    cluster.network.cut(&Side::datacenter("nyc"), &Side::Others);
    let request = read_request();
    let began = Instant::now();
    let read = cluster.call("nyc", pop_service::READ, &request, Duration::from_secs(5)).await.unwrap();
    assert_eq!(read.messages.len(), 1);
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn topic_lookup_survives_hung_replica() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    let first = cluster.stores("nyc", "t").remove(0);
    for name in ["nyc-message-id-1", first.name()] {
        cluster.nodes[name].process.pause();
    }
    cluster.network.cut(&Side::datacenter("nyc"), &Side::Others);
    let request = read_request();
    let read = cluster.call("nyc", pop_service::READ, &request, Duration::from_secs(5)).await.unwrap();
    assert_eq!(read.messages.len(), 1);
}
