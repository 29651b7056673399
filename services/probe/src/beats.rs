//! Runs the schedule, which has one push and one other call per tick.

use std::sync::Arc;

use tokio::time::sleep_until;
use trunkline_client::api::{AckLevel, Message};
use trunkline_client::{Failure, Outcome};
use trunkline_slo::schedule::LATE_MAX;
use trunkline_slo::{Answer, Event, Heard, Operation, Push};
use trunkline_wire::status::is_not_stored;

use crate::calls;
use crate::world::World;

/// Runs the ticks until the future is dropped. Each call has its own task, so a slow call does not delay
/// later ticks.
pub(crate) async fn run(world: Arc<World>) {
    for number in 0.. {
        let beat = world.schedule.beat(number);
        let at = beat.push.at;
        sleep_until(world.board.at(at)).await;
        if world.board.now() > at + LATE_MAX {
            world.board.tell(Event::Missed(beat));
            continue;
        }
        world.process.spawn("probe-push", push(world.clone(), beat.push));
        world.process.spawn("probe-call", calls::make(world.clone(), beat.call, at, number));
    }
}

async fn push(world: Arc<World>, push: Push) {
    let Push { number, at, datacenter, topic, operation, bytes, is_named } = push;
    world.board.tell(Event::Topic(topic, Heard::Pushing(push)));
    let payload = world.marks.payload(topic, number, bytes);
    let message = Message { payload: payload.into(), ..Message::default() };
    let name = &world.topics[topic].name;
    let timed = world.timed(datacenter, operation, at, number);
    let client = if is_named { timed.client() } else { timed.client().unnamed() };
    let outcome = client.push_one(name, message, level(operation)).await;
    timed.ends(outcome.as_ref().map_err(|failure| &failure.status));
    world.board.tell(Event::Topic(topic, Heard::Pushed { number, answer: answer(outcome) }));
}

fn level(operation: Operation) -> AckLevel {
    match operation {
        Operation::PushNone => AckLevel::None,
        Operation::PushOrdered => AckLevel::Ordered,
        Operation::PushEverywhere => AckLevel::Everywhere,
        _ => AckLevel::Local,
    }
}

/// Converts a push result for the evaluator. A failed push that has a receipt was stored.
fn answer(outcome: Outcome) -> Answer {
    match outcome {
        Ok(pushed) => {
            let receipt = Some(pushed.receipt).filter(|receipt| !receipt.is_empty());
            Answer::Stored { id: pushed.message_id, receipt }
        }
        Err(Failure { receipt: Some(receipt), .. }) => Answer::Stored { id: None, receipt: Some(receipt) },
        Err(Failure { status, .. }) if is_not_stored(&status) => Answer::Refused,
        Err(_) => Answer::Unknown,
    }
}
