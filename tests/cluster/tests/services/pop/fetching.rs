//! Fetch, including failover between stores.

use trunkline_api::v1::pop_service::FETCH;
use trunkline_api::v1::{FetchRequest, FetchResponse, LargePayload};
use trunkline_rpc::Receiver;
use trunkline_types::checksum;

use super::*;

/// Starts a download from the topic "t" in nyc.
pub(super) async fn open_fetch(
    cluster: &TestCluster,
    request: FetchRequest,
) -> Result<Receiver<FetchResponse>, Status> {
    let server = node(Role::Pop, &"nyc".into(), 1);
    let to = Peer::new(server.address.as_str(), TrafficClass::Payloads);
    let (sender, receiver) = cluster.caller.open(&to, FETCH, CallOptions::default()).await?;
    sender.send(&FetchRequest { topic: "t".to_owned(), ..request }).await.expect("the stream is open");
    Ok(receiver)
}

/// Fetches message `id` from `first_chunk` on, and verifies each chunk's checksum. Returns the payload's
/// description and the bytes.
pub(super) async fn fetch(
    cluster: &TestCluster,
    id: u64,
    first_chunk: u32,
) -> Result<(LargePayload, Vec<u8>), Status> {
    let mut receiver =
        open_fetch(cluster, FetchRequest { message_id: id, first_chunk, ..Default::default() }).await?;
    let head = receiver.next().await?.expect("the first response arrives");
    assert_eq!(head.chunk_bytes as usize, CHUNK_BYTES);
    let mut bytes = Vec::new();
    while let Some(chunk) = receiver.next().await? {
        assert_eq!(checksum(&chunk.data), chunk.checksum);
        bytes.extend_from_slice(&chunk.data);
    }
    Ok((head.payload.expect("the first response describes the payload"), bytes))
}

fn payload(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| u8::try_from(at % 251).expect("small")).collect()
}

#[tokio::test(start_paused = true)]
async fn fetch_fails_over_to_next_store() {
    let large = payload(12 * CHUNK_BYTES);
    for fault in ["fails", "lacks", "corrupts"] {
        let cluster = TestCluster::new().await;
        if fault == "lacks" {
            cluster.hold_back_nyc();
        }
        cluster.topics.push_large("t", &large).await;
        for store in cluster.stores("nyc", "t") {
            match fault {
                "fails" => store.fail_after_chunks(2),
                "corrupts" => store.corrupt(1),
                _ => {}
            }
        }
        assert_eq!(fetch(&cluster, 1, 0).await.expect(fault).1, large, "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn fetch_error_summarizes_all_stores() {
    let cluster = TestCluster::new().await;
    cluster.topics.push_large("t", &payload(5 * CHUNK_BYTES)).await;
    cluster.topics.push("t", 1).await;
    assert_eq!(
        fetch(&cluster, 2, 0).await.expect_err("the message is not large").code(),
        Code::FailedPrecondition
    );
    assert_eq!(fetch(&cluster, 3, 0).await.expect_err("the message does not exist").code(), Code::NotFound);
    let all: Vec<_> = ["nyc", "mci", "sea"].iter().flat_map(|name| cluster.stores(name, "t")).collect();
    all.iter().for_each(|store| store.corrupt(1));
    let lost = fetch(&cluster, 1, 0).await.expect_err("all replicas are corrupt");
    assert_eq!(lost.code(), Code::DataLoss);
    all[0].fail_after_chunks(0);
    assert_eq!(
        fetch(&cluster, 1, 0).await.expect_err("the failing store may have an intact copy").code(),
        Code::Unavailable
    );
}
