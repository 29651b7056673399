//! Starts and owns the tasks of a running probe.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use trunkline_client::Status;
use trunkline_client::api::ReceiptState;
use trunkline_ports::process::TaskGuard;
use trunkline_slo::{Event, Fate, Heard, PULSE};

use crate::board::Asked;
use crate::metrics::Metrics;
use crate::world::{Target, World};
use crate::{beats, consumers, large, readers};

/// The interval between checks for messages that readers have not seen.
const LOOK: Duration = Duration::from_secs(1);

/// A running probe. Dropping it stops its tasks.
#[derive(Debug)]
pub(crate) struct Probe {
    world: Arc<World>,
    beats: Option<TaskGuard>,
    _tasks: Vec<TaskGuard>,
}

impl Probe {
    /// Creates the topics and starts the readers and consumers. Pushes start shortly afterwards.
    ///
    /// # Errors
    /// Returns the status of the call that failed to prepare a topic.
    pub(crate) async fn begin(target: &Target, metrics: Metrics) -> Result<Self, Status> {
        let world = Arc::new(World::new(target, metrics).await?);
        let process = &world.process;
        let mut tasks = vec![
            process.spawn("probe-pulse", pulse(world.clone())).abort_on_drop(),
            process.spawn("probe-look", look(world.clone())).abort_on_drop(),
        ];
        for topic in 0..world.topics.len() {
            for datacenter in 0..world.clients.len() {
                let (readable, heard) = watch::channel(None);
                let reading = readers::read(world.clone(), topic, datacenter, readable);
                tasks.push(process.spawn("probe-reader", reading).abort_on_drop());
                let popped = world.subscriptions.iter();
                let popped = popped.filter(|one| (one.topic, one.datacenter) == (topic, datacenter));
                for subscription in popped {
                    let consuming = consumers::consume(world.clone(), subscription.clone(), heard.clone());
                    tasks.push(process.spawn("probe-consumer", consuming).abort_on_drop());
                }
            }
        }
        if let Some(first) = target.large {
            tasks.push(process.spawn("probe-large", large::run(world.clone(), first)).abort_on_drop());
        }
        let beats = Some(process.spawn("probe-beats", beats::run(world.clone())).abort_on_drop());
        Ok(Self { world, beats, _tasks: tasks })
    }

    pub(crate) fn world(&self) -> &World {
        &self.world
    }

    /// Stops all tasks except calls that are in flight.
    pub(crate) fn end(self) -> Arc<World> {
        self.world
    }

    /// Stops pushing. Messages that were already pushed are still read and popped.
    pub(crate) fn push_no_more(&mut self) {
        self.beats = None;
    }
}

async fn pulse(world: Arc<World>) {
    let mut ticks = interval(PULSE);
    // One heartbeat is enough to reveal a stall, so missed ticks are skipped.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        world.board.tell(Event::Awake);
    }
}

async fn look(world: Arc<World>) {
    let mut ticks = interval(LOOK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        for topic in 0..world.topics.len() {
            for asked in world.board.tell(Event::Topic(topic, Heard::Time)) {
                world.process.spawn("probe-receipt", ask(world.clone(), asked));
            }
        }
        world.board.count_overdue();
    }
}

/// Looks up the receipt of an acknowledged message that readers have not seen, and records the result.
async fn ask(world: Arc<World>, asked: Asked) {
    let Asked { topic, number, receipt } = asked;
    let answer = match world.anywhere.receipt(&receipt).await {
        Ok(answer) => answer,
        Err(why) => return tracing::debug!(%why, "the probe could not look up a receipt"),
    };
    let fate = match answer.state() {
        ReceiptState::Ordered | ReceiptState::Duplicate if answer.message_id > 0 => {
            Fate::Ordered(answer.message_id)
        }
        ReceiptState::NeverStored => Fate::NeverStored,
        ReceiptState::Expired | ReceiptState::TopicDeleted => Fate::Gone,
        _ => Fate::Pending,
    };
    world.board.tell(Event::Topic(topic, Heard::Receipt { number, fate }));
}
