//! `pop` and `consume` acknowledge exactly the printed messages before they exit.

use super::*;

#[tokio::test(start_paused = true)]
async fn pop_acks_before_exit() {
    let fixture = Fixture::new();
    let (exit, out, _) = fixture.run("pop orders billing --max 3 --json").await;
    assert_eq!(exit, Exit::Done);
    assert_eq!(Vec::from_iter(objects(&out).iter().map(|line| line["payload"].clone())), ["m1", "m2", "m3"]);
    let acked = fixture.acked();
    assert_eq!(acked, [[1], [2], [3]].map(|token| Bytes::from(token.to_vec())));
    let (_, out, err) = fixture.run("pop orders billing --no-ack").await;
    assert_eq!((out.lines().count(), err.as_str()), (1, ""));
    assert_eq!(fixture.acked().len(), 3);
}

/// Simulates Ctrl-C after one second.
fn interrupt_soon(context: &mut Context) {
    context.interrupted = Box::new(|| Box::pin(tokio::time::sleep(Duration::from_secs(1))));
}

#[tokio::test(start_paused = true)]
async fn consume_acks_only_printed_messages() {
    let fixture = Fixture::new();
    fixture.subscription.push(1..=10);
    let (exit, out, err) = fixture.run("consume orders billing --max 3 --json").await;
    assert_eq!((exit, out.lines().count(), err.as_str()), (Exit::Done, 3, ""));
    let acked = fixture.subscription.with(|state| Vec::from_iter(state.acked.clone()));
    assert_eq!(acked, [[1], [2], [3]].map(|token| Bytes::from(token.to_vec())));
    let delivered = 10 - fixture.subscription.with(|state| state.waiting.len());
    assert_eq!(delivered, 3, "in IMMEDIATE any more would be lost");
    let (exit, _, err) = fixture.run("consume orders nobody").await;
    assert_eq!((exit, err.contains("call Subscribe first")), (Exit::Failed, true), "{err}");
}

#[tokio::test(start_paused = true)]
async fn interrupt_waits_for_ack() {
    let fixture = Fixture::new();
    fixture.server.set_delay(Duration::from_secs(2));
    let (exit, _, err) = fixture.run_with("pop orders billing --json", interrupt_soon).await;
    assert_eq!((exit, err.as_str()), (Exit::Interrupted, ""));
    assert_eq!(fixture.acked(), [vec![1]]);
}

#[tokio::test(start_paused = true)]
async fn interrupt_acks_printed_messages() {
    let fixture = Fixture::new();
    fixture.server.stall_acking_pops();
    let (exit, out, err) = fixture.run_with("pop orders billing --max 5 --json", interrupt_soon).await;
    assert_eq!((exit, exit.code(), out.lines().count(), err.as_str()), (Exit::Interrupted, 130, 2, ""));
    assert_eq!(fixture.acked(), [vec![1], vec![2]]);
    let (exit, out, _) = fixture.run_with("pop orders billing --max 5 --no-ack", interrupt_soon).await;
    assert_eq!((exit, out.lines().count()), (Exit::Done, 2), "--no-ack finishes before the interrupt");
    assert_eq!(fixture.acked().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn closed_output_releases_unprinted_messages() {
    let fixture = Fixture::new();
    let (exit, _, err) = fixture
        .run_with("pop orders billing --max 2", |context| context.out.set_stdout(ClosingOutput(1)))
        .await;
    assert_eq!((exit, err.as_str()), (Exit::Done, ""));
    assert_eq!(fixture.acked(), [vec![1]], "only what was printed");
    assert_eq!(fixture.server.released(), [vec![2]]);
}

#[tokio::test(start_paused = true)]
async fn consume_acks_the_messages_of_a_file_only_after_they_are_written() {
    // The file accepts this many writes. The three messages are ready together, so they need only one.
    for (writes, acked) in [(1, 3), (0, 0)] {
        let fixture = Fixture::new();
        let router = metadata_router().merge(fixture.subscription.router());
        let described = Router::new().unary(pop_service::GET_SUBSCRIPTION, |_, _| async {
            let subscription =
                trunkline_api::v1::Subscription { options: Some(Default::default()), ..Default::default() };
            Ok(GetSubscriptionResponse { subscription: Some(subscription), status: None })
        });
        fixture.server.add_routes(&fixture.network, router.merge(described));
        fixture.subscription.push(1..=3);
        let to_file = |context: &mut Context| context.out.set_stdout_file(ClosingOutput(writes));
        fixture.run_with("consume orders billing --max 3 --json", to_file).await;
        let settled = fixture.subscription.with(|state| (state.acked.len(), state.released.len()));
        assert_eq!(settled, (acked, 3 - acked));
    }
}

#[tokio::test(start_paused = true)]
async fn consume_fails_if_an_ack_fails() {
    let fixture = Fixture::new();
    fixture.subscription.push([1]);
    fixture.subscription.with(|state| state.rejects_acks = true);
    let (exit, out, err) = fixture.run("consume orders billing --max 1").await;
    assert_eq!((exit, out.lines().count()), (Exit::Failed, 1));
    assert!(err.contains("printed messages may be redelivered"), "{err}");
}

#[tokio::test(start_paused = true)]
async fn invalid_arguments_fail_before_the_pop() {
    let fixture = Fixture::new();
    for args in ["pop orders billing --output /nowhere/at/all", "--json pop orders billing --raw"] {
        assert_eq!(fixture.run(args).await.0, Exit::Usage, "{args}");
    }
    assert!(fixture.server.pop_tokens().is_empty());
}
