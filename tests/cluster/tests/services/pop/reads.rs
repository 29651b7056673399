//! The reads that pop servers send to stores.

use trunkline_api::v1::{self};

use super::*;

#[tokio::test(start_paused = true)]
async fn readers_share_one_long_poll() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 3).await;
    let read = |max_messages| {
        let request = v1::ReadRequest {
            from: 4,
            max_messages,
            wait: Duration::from_secs(9).try_into().ok(),
            ..read_request()
        };
        let cluster = &cluster;
        async move { cluster.call("nyc", pop_service::READ, &request, Duration::from_secs(10)).await }
    };
    let readers = futures::future::join_all([5, 1, 5].map(read));
    let push = async {
        sleep(Duration::from_secs(4)).await;
        assert_eq!(cluster.reads(), 1);
        cluster.topics.push("t", 2).await;
    };
    let (responses, ()) = futures::join!(readers, push);
    let ids = |response: &v1::ReadResponse| {
        response.messages.iter().map(|message| message.message_id).collect::<Vec<_>>()
    };
    let ids: Vec<Vec<u64>> = responses.iter().map(|response| ids(response.as_ref().unwrap())).collect();
    assert_eq!(ids, [vec![4, 5], vec![4], vec![4, 5]], "each reader's own limit applies");
    assert_eq!(cluster.reads(), 1);
}

#[tokio::test(start_paused = true)]
async fn infrequent_pops_are_not_cached() {
    for (pause_s, is_read_again) in [(1, false), (20, true)] {
        let cluster = TestCluster::with_backlog(1).await;
        let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
        cluster.topics.push("t", 1).await;
        sleep(Duration::from_secs(pause_s)).await;
        let second = async || ids(&cluster.pop("nyc", "a", tokens(&first), 1, 0).await.unwrap());
        assert_eq!(second().await, [2]);
        let reads = cluster.reads();
        assert_eq!(second().await, [2], "redelivered, because the response may have been lost");
        assert_eq!(cluster.reads() > reads, is_read_again, "after {pause_s} s");
    }
}

#[tokio::test(start_paused = true)]
async fn long_poll_fails_over() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    let request = v1::ReadRequest {
        from: 2,
        max_messages: 1,
        wait: Duration::from_secs(20).try_into().ok(),
        ..read_request()
    };
    let reading = cluster.call("nyc", pop_service::READ, &request, Duration::from_secs(25));
    let meanwhile = async {
        sleep(Duration::from_secs(3)).await;
        let first = &cluster.stores("nyc", "t")[0];
        first.process.crash();
        sleep(Duration::from_secs(3)).await;
        cluster.topics.push("t", 1).await;
    };
    let (response, ()) = futures::join!(reading, meanwhile);
    assert_eq!(response.unwrap().messages[0].message_id, 2);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_store_costs_one_timeout() {
    use trunkline_testkit::network::Side;

    let cluster = TestCluster::subscribed().await;
    let cut_and_push = async {
        sleep(Duration::from_millis(3_150)).await;
        cluster.network.cut(&Side::node("nyc-pop-1"), &Side::node(cluster.stores("nyc", "t")[0].name()));
        cluster.topics.push("t", 1).await;
        Instant::now()
    };
    let (popped, began) = tokio::join!(cluster.pop("nyc", "a", Vec::new(), 1, 9_000), cut_and_push);
    assert_eq!(ids(&popped.unwrap()), [1]);
    let waited = began.elapsed();
    assert!((1_500..2_600).contains(&waited.as_millis()), "{waited:?}");
}
