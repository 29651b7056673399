//! Calls that wait for messages in a datacenter that is cut off.

use trunkline_types::limits::DEFAULT_FAILURE_TIMEOUT;

use super::*;

/// Without Raft, voters always report being current, so the local ones have to be stopped too.
fn cut_off_nyc(cluster: &TestCluster) {
    cluster.nodes["nyc-message-id-1"].process.pause();
    cluster.nodes["nyc-subscription-position-1"].process.pause();
    cluster.network.cut(&Side::datacenter("nyc"), &Side::Others);
}

async fn read(cluster: &TestCluster, from: u64, wait_ms: u64) -> Result<usize, Status> {
    let wait = Duration::from_millis(wait_ms).try_into().ok();
    let request = v1::ReadRequest { from, wait, ..read_request() };
    let response = cluster.call("nyc", pop_service::READ, &request, Duration::from_secs(10)).await?;
    Ok(response.messages.len())
}

fn assert_cut_off(error: &Status) {
    assert_eq!(reason_of(error), (Code::Unavailable, reason::CUT_OFF.to_owned()), "{error}");
}

#[tokio::test(start_paused = true)]
async fn pops_and_empty_reads_fail() {
    let cluster = TestCluster::with_backlog(2).await;
    let first = cluster.pop("nyc", "a", Vec::new(), 1, 0).await.unwrap();
    cut_off_nyc(&cluster);
    assert_cut_off(&read(&cluster, 3, 9_000).await.unwrap_err());

    assert_eq!(read(&cluster, 1, 9_000).await.unwrap(), 2);
    assert_cut_off(&cluster.pop("nyc", "a", tokens(&first), 1, 9_000).await.unwrap_err());
    for wait_ms in [0, 1, 9_000] {
        let began = Instant::now();
        assert_cut_off(&read(&cluster, 3, wait_ms).await.unwrap_err());
        assert!(began.elapsed() < DEFAULT_FAILURE_TIMEOUT, "{:?}", began.elapsed());
        assert_cut_off(&cluster.pop("nyc", "b", Vec::new(), 1, wait_ms).await.unwrap_err());
    }
    let began = Instant::now();
    assert_cut_off(&cluster.consume("nyc", consume::start(), 10).await.end().await);
    assert!(began.elapsed() < DEFAULT_FAILURE_TIMEOUT, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn read_ends_its_wait_before_the_deadline() {
    let cluster = TestCluster::new().await;
    cluster.topics.push("t", 1).await;
    assert_eq!(read(&cluster, 2, 20_000).await.unwrap(), 0);
}
