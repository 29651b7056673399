//! Tests of nodes that join and leave the in-process transport.

use super::*;

#[tokio::test]
async fn leaving_node_drains_its_calls() {
    let mut fixture = Fixture::in_process().await;
    let (sender, receiver) =
        fixture.network.open(&fixture.peer(), CHAT, CallOptions::default()).await.expect("open");
    let registration = fixture.registration.take().expect("joined");
    let left = registration.leave(Instant::now() + Duration::from_secs(5));
    assert_drains_last_stream(left, (sender, receiver)).await;
    let error = fixture.call(ECHO, "x").await.expect_err("nobody is there");
    assert!(error.code() == Code::Unavailable && status::is_not_stored(&error), "{error:?}");
}

#[tokio::test]
async fn crashed_node_can_be_replaced() {
    let mut fixture = Fixture::in_process().await;
    let peer = fixture.peer();
    let (_sender, mut receiver) =
        fixture.network.open(&peer, HANG_STREAM, CallOptions::default()).await.expect("open");
    receiver.next().await.expect("open").expect("a first message");
    fixture.served.kill().await;
    let error = receiver.next().await.expect_err("its node is gone");
    assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));
    assert!(!status::is_not_stored(&error), "{error:?}");

    let before = fixture.registration.take();
    fixture.served = OsProcess::new(|_| ());
    fixture.join();
    drop(before);
    assert_eq!(fixture.call(ECHO, "x").await.expect("another node at its address").map, "x");
}

#[tokio::test]
async fn other_datacenters_use_the_network() {
    let fixture = Fixture::in_process().await;
    let fallback = GrpcTransport::new(process());
    let from_sea = Network::new(fixture.local.transport("sea".into(), fallback));
    let error =
        from_sea.call(&fixture.peer(), ECHO, &frame("x"), call_options()).await.expect_err("nobody listens");
    assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));
}

#[tokio::test]
async fn owned_messages_are_moved_in_both_directions() {
    let fixture = Fixture::in_process().await;
    let (sender, mut receiver) =
        fixture.network.open(&fixture.peer(), CHAT, CallOptions::default()).await.expect("open");
    let small = Bytes::from(vec![7; 10]);
    sender.send_owned(frame(small.clone())).await.expect("room");
    let answer = receiver.next().await.expect("open").expect("an answer");
    assert_eq!(answer.map.as_ptr(), small.as_ptr());
}

#[tokio::test]
async fn owned_message_has_the_size_limit() {
    let fixture = Fixture::in_process().await;
    let (sender, mut receiver) =
        fixture.network.open(&fixture.peer(), CHAT, CallOptions::default()).await.expect("open");
    sender.send_owned(frame(vec![7; trunkline_types::limits::FRAME_BYTES_MAX])).await.expect("room");
    assert_eq!(receiver.next().await.expect_err("too large").code(), Code::OutOfRange);
}
