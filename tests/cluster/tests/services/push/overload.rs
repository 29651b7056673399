//! Tests that pushes are throttled while the server is short of CPU, and batched while it is busy.

use trunkline_ports::Resource;
use trunkline_wire::internal::AppendResponse;

use super::streaming::{error, open, request, results};
use super::*;

async fn overloaded() -> Cluster {
    let cluster = Cluster::start().await;
    cluster.push("a", AckLevel::Ordered, TIMEOUT).await.expect("pushed");
    cluster.server.ctx.load.record(Resource::Cpu, Duration::from_secs(1), Duration::from_millis(1));
    cluster
}

#[tokio::test(start_paused = true)]
async fn excess_pushes_are_rejected_and_not_stored() {
    let cluster = overloaded().await;
    let pushed = join_all((0..100).map(|_| cluster.push("a", AckLevel::Ordered, TIMEOUT))).await;
    let rejected: Vec<Status> = pushed.into_iter().filter_map(Result::err).collect();
    assert!((70..100).contains(&rejected.len()), "{}", rejected.len());
    for error in &rejected {
        assert_eq!(reason_of(error).as_deref(), Some(reason::OVERLOADED));
        assert!(
            is_not_stored(error)
                && retry_after(error).is_some()
                && error.message().contains("bottleneck: cpu")
        );
    }
    assert_eq!(cluster.topics.bodies("a").await.len(), 101 - rejected.len());
}

#[tokio::test(start_paused = true)]
async fn clients_that_retry_at_once_are_held_back() {
    let (cluster, until) = (&overloaded().await, Instant::now() + Duration::from_secs(5));
    let clients = (0..100).map(|_| async move {
        let mut rejections = 0;
        while Instant::now() < until {
            rejections += u32::from(cluster.push("a", AckLevel::Ordered, TIMEOUT).await.is_err());
        }
        rejections
    });
    let rejections: u32 = join_all(clients).await.into_iter().sum();
    assert!((200..1_200).contains(&rejections), "{rejections}");
}

#[tokio::test(start_paused = true)]
async fn one_push_at_a_time_is_never_rejected() {
    let cluster = overloaded().await;
    for _ in 0..5 {
        let messages = request("a", AckLevel::Local, &[500_000]).messages;
        cluster.push_all("a", messages, AckLevel::Local, TIMEOUT).await.expect("pushed");
    }
}

#[tokio::test(start_paused = true)]
async fn stream_slows_down_and_loses_nothing() {
    let cluster = overloaded().await;
    let opened =
        cluster.client.open(&cluster.peer(), push_service::PUSH_STREAM, CallOptions::default()).await;
    let (mut stream, started) = (opened.expect("open"), Instant::now());
    let sizes = 1_000_000..1_000_004;
    for bytes in sizes.clone() {
        stream.0.send(&request("a", AckLevel::Ordered, &[bytes])).await.expect("sent");
    }
    assert!(results(&mut stream, 4).await.iter().all(|result| error(result).is_none()));
    assert!(started.elapsed() > Options::default().stream_deadline, "{:?}", started.elapsed());
    assert!(cluster.topics.bodies("a").await[1..].iter().map(|body| body.content.payload.len()).eq(sizes));
}

#[tokio::test(start_paused = true)]
async fn single_pushes_wait_for_a_tick_only_on_a_busy_server() {
    let cluster = &Cluster::start().await;
    cluster.push("a", AckLevel::Local, TIMEOUT).await.expect("pushed");
    for (dense_from, expected_ms) in [(u32::MAX, 0..10), (0, 10..32)] {
        cluster.server.ctx.batching.set_dense_from(dense_from);
        let pushes = (0..100).map(|number| async move {
            sleep(Duration::from_millis(8 * number)).await;
            let started = Instant::now();
            cluster.push("a", AckLevel::Local, TIMEOUT).await.expect("pushed");
            started.elapsed().as_millis()
        });
        let mean_ms = join_all(pushes).await.iter().sum::<u128>() / 100;
        assert!(expected_ms.contains(&mean_ms), "{mean_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn callers_that_wait_for_their_results_soon_stop_waiting_for_ticks() {
    for callers in [1, 2, 5] {
        let cluster = Cluster::start().await;
        cluster.push("a", AckLevel::Local, TIMEOUT).await.expect("pushed");
        cluster.server.ctx.batching.set_dense_from(0);
        let mut waits = 0;
        for _ in 0..30 {
            let started = Instant::now();
            let pushes = (0..callers).map(|_| cluster.push("a", AckLevel::Local, TIMEOUT));
            assert!(join_all(pushes).await.iter().all(Result::is_ok));
            waits += u32::from(started.elapsed() > Duration::from_millis(16));
        }
        assert!(waits <= 3, "{callers} callers wait {waits} times");
    }
}

#[tokio::test(start_paused = true)]
async fn return_of_a_slow_store_ends_no_stream() {
    let cluster = Cluster::start().await;
    let push = async || drop(cluster.push("a", AckLevel::Local, TIMEOUT).await.expect("pushed"));
    let appended = |store: &TestNode| store.metric("message_store_records_appended_total");
    push().await;
    let first =
        cluster.stores().find(|store| appended(store) == Some(1.0)).expect("one store is the primary");
    let mut stream = open(&cluster).await;
    for (is_slow, expected) in [(true, 1.0), (false, 2.0)] {
        first.edit_responses(store_service::APPEND, move |response: &mut AppendResponse| {
            response.disk_slow = is_slow
        });
        sleep(Duration::from_secs(2)).await;
        push().await;
        stream.0.send(&request("a", AckLevel::Local, &[1])).await.expect("sent");
        assert!(error(&results(&mut stream, 1).await[0]).is_none());
        assert_eq!(appended(first), Some(expected), "only the unary push returns");
    }
}
