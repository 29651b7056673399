//! `pop` and `consume` acknowledge exactly the printed messages before they exit.

use super::*;

#[tokio::test(start_paused = true)]
async fn what_was_popped_is_acknowledged_before_the_end() {
    let world = World::new();
    let (exit, out, _) = world.run("pop orders billing --max 3 --json").await;
    assert_eq!(exit, Exit::Done);
    let first = "{\"topic\":\"orders\",\"message_id\":1,\"payload\":\"m1\",\"key\":\"\",\"attributes\":{},\
                 \"push_time\":\"1970-01-01T00:00:00Z\",\"attempt\":1}";
    assert_eq!(out.lines().next(), Some(first));
    assert_eq!(out.lines().count(), 3);
    let acked = world.state.lock().expect("not poisoned").acked.clone();
    assert_eq!(acked, [[1], [2], [3]].map(|token| Bytes::from(token.to_vec())));
    let (_, out, err) = world.run("pop orders billing --no-ack").await;
    assert_eq!((out.lines().count(), err.as_str()), (1, ""));
    assert_eq!(world.state.lock().expect("not poisoned").acked.len(), 3);
}

/// Simulates Ctrl-C after one second.
fn interrupt_soon(context: &mut Context) {
    context.interrupted = Box::new(|| Box::pin(tokio::time::sleep(Duration::from_secs(1))));
}

#[tokio::test(start_paused = true)]
async fn what_was_consumed_is_acknowledged_before_the_end_and_nothing_else() {
    let world = World::new();
    let (exit, out, err) = world.run("consume orders billing --max 3 --json").await;
    assert_eq!((exit, out.lines().count(), err.as_str()), (Exit::Done, 3, ""));
    let acked = world.state.lock().expect("not poisoned").acked.clone();
    assert_eq!(acked, [[1], [2], [3]].map(|token| Bytes::from(token.to_vec())));
    let left = world.state.lock().expect("not poisoned").pops;
    assert_eq!(left, 3, "in IMMEDIATE any more would be lost");
    let (exit, _, err) = world.run("consume orders nobody").await;
    assert_eq!((exit, err.contains("call Subscribe first")), (Exit::Failed, true), "{err}");
}

#[tokio::test(start_paused = true)]
async fn ctrl_c_does_not_end_an_acknowledgement_under_way() {
    let world = World::new();
    let (exit, _, err) = world.run_with("pop orders slow --json", interrupt_soon).await;
    assert_eq!((exit, err.as_str()), (Exit::Interrupted, ""));
    assert_eq!(world.state.lock().expect("not poisoned").acked, [vec![1]]);
}

#[tokio::test(start_paused = true)]
async fn what_was_printed_before_ctrl_c_is_acknowledged() {
    let world = World::new();
    let (exit, out, err) = world.run_with("pop orders stuck --max 5 --json", interrupt_soon).await;
    assert_eq!((exit, exit.code(), out.lines().count(), err.as_str()), (Exit::Interrupted, 130, 2, ""));
    assert_eq!(world.state.lock().expect("not poisoned").acked, [vec![1], vec![2]]);
    let (exit, out, _) = world.run_with("pop orders stuck --max 5 --no-ack", interrupt_soon).await;
    assert_eq!(
        (exit, out.lines().count()),
        (Exit::Done, 2),
        "--no-ack finishes before the interrupt"
    );
    assert_eq!(world.state.lock().expect("not poisoned").acked.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_goes_away_is_no_error_and_loses_nothing() {
    let world = World::new();
    let (exit, _, err) =
        world.run_with("pop orders billing --max 2", |context| context.stdout = Box::new(Closing(1))).await;
    assert_eq!((exit, err.as_str()), (Exit::Done, ""));
    assert_eq!(world.state.lock().expect("not poisoned").acked, [vec![1]], "only what was printed");
    assert_eq!(world.state.lock().expect("not poisoned").released, [vec![2]]);
}

#[tokio::test(start_paused = true)]
async fn consume_fails_if_an_ack_fails() {
    let (exit, out, err) = World::new().run("consume orders deleted --max 1").await;
    assert_eq!((exit, out.lines().count()), (Exit::Failed, 1));
    assert!(err.contains("printed messages may be redelivered"), "{err}");
}
