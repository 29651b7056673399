//! Tests of nodes that join and leave the in-process transport.

use super::*;

#[tokio::test]
async fn who_leaves_finishes_its_calls_and_is_asked_no_more() {
    let mut world = World::beside().await;
    let (sender, receiver) =
        world.network.open(&world.peer(), CHAT, CallOptions::default()).await.expect("open");
    let joined = world.joined.take().expect("joined");
    let left = joined.leave(Instant::now() + Duration::from_secs(5));
    ends_with_the_last_stream(left, (sender, receiver)).await;
    let error = world.call(ECHO, "x").await.expect_err("nobody is there");
    assert!(error.code() == Code::Unavailable && status::is_not_stored(&error), "{error:?}");
}

#[tokio::test]
async fn what_was_under_way_at_a_node_that_dies_may_have_been_done_and_the_next_one_is_found() {
    let mut world = World::beside().await;
    let peer = world.peer();
    let (_sender, mut receiver) =
        world.network.open(&peer, HANG_STREAM, CallOptions::default()).await.expect("open");
    receiver.next().await.expect("open").expect("a first message");
    world.served.kill().await;
    let error = receiver.next().await.expect_err("its node is gone");
    assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));
    assert!(!status::is_not_stored(&error), "{error:?}");

    let before = world.joined.take();
    world.served = OsProcess::new(|_| ());
    world.join();
    drop(before);
    assert_eq!(world.call(ECHO, "x").await.expect("another node at its address").map, "x");
}

#[tokio::test]
async fn nodes_of_another_datacenter_are_no_neighbors() {
    let world = World::beside().await;
    let far = GrpcTransport::new(process(), "sea".into(), None);
    let from_sea = Network::new(world.neighbors.transport("sea".into(), far));
    let error = from_sea.call(&world.peer(), ECHO, &frame("x"), soon()).await.expect_err("nobody listens");
    assert_eq!(status::reason_of(&error).as_deref(), Some(reason::UNREACHABLE));
}
