//! Assigns the consumers of a run to topics and datacenters.

use std::time::Duration;

/// The number of subscribers in a benchmark run, and how often they pop.
#[derive(Clone, Copy, Debug)]
pub enum Subscribers {
    /// This many subscribers per datacenter, each subscribed to every topic. They pop as soon as messages are
    /// readable.
    Eager(u32),
    /// `count` subscribers spread over the datacenters. Each subscribes to `topics_each` topics and pops each
    /// once per `every`.
    Polling {
        /// The number of subscribers in all datacenters.
        count: u32,
        /// The number of topics per subscriber.
        topics_each: u32,
        /// The interval between two pops of a subscription.
        every: Duration,
    },
}

/// One subscriber's subscription to one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Subscription {
    pub(super) datacenter: usize,
    pub(super) topic: usize,
    pub(super) consumer: String,
    /// The index among the topic's subscriptions. The subscriptions with the same slot cover every topic
    /// exactly once.
    pub(super) slot: usize,
}

impl Subscribers {
    /// Returns polling subscribers that give each of `topics` topics `per_topic` subscriptions. A subscriber has five
    /// topics if that divides their number, and otherwise one.
    pub const fn polling(topics: u32, per_topic: u32, every: Duration) -> Self {
        let topics_each = if topics.is_multiple_of(5) { 5 } else { 1 };
        Self::Polling { count: topics / topics_each * per_topic, topics_each, every }
    }

    /// Returns the number of subscriptions per topic.
    pub(super) fn slots(self, datacenters: usize, topics: usize) -> usize {
        match self {
            Self::Eager(each) => datacenters * each as usize,
            Self::Polling { count, topics_each, .. } => {
                let subscriptions = count as usize * topics_each as usize;
                assert!(
                    subscriptions.is_multiple_of(topics),
                    "every topic must have the same number of subscriptions"
                );
                subscriptions / topics
            }
        }
    }

    /// Returns an ack deadline that is long enough for the next pop to acknowledge the previous one.
    pub(super) fn ack_deadline(self) -> Option<Duration> {
        match self {
            Self::Eager(_) => None,
            Self::Polling { every, .. } => Some(2 * every),
        }
    }

    /// Returns the time until every subscription has popped once under load. Until then, pops return fewer
    /// messages than in the steady state.
    pub(super) fn warm_up(self) -> Duration {
        match self {
            Self::Eager(_) => Duration::ZERO,
            Self::Polling { every, .. } => every,
        }
    }

    /// Returns whether every subscription pops once before the load starts.
    pub(super) fn pops_before_load(self) -> bool {
        matches!(self, Self::Polling { .. })
    }

    pub(super) fn subscriptions(self, datacenters: &[String], topics: usize) -> Vec<Subscription> {
        let slots = self.slots(datacenters.len(), topics);
        let all = (0..slots * topics).map(|number| {
            let (slot, topic) = (number / topics, number % topics);
            let (datacenter, subscriber) = match self {
                Self::Eager(each) => (slot / each as usize, slot % each as usize),
                Self::Polling { topics_each, .. } => {
                    let subscriber = number / topics_each as usize;
                    (subscriber % datacenters.len(), subscriber)
                }
            };
            // An endpoint without a name is called HOST:PORT, which is not valid in a consumer name.
            let place = datacenters[datacenter].replace([':', '[', ']'], "_");
            let consumer = format!("bench-{place}-{subscriber}");
            Subscription { datacenter, topic, consumer, slot }
        });
        all.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn slots_cover_every_topic_once() {
        let datacenters = ["nyc", "mci", "sea"].map(str::to_owned);
        let polling = Subscribers::Polling { count: 20, topics_each: 3, every: Duration::ZERO };
        for (subscribers, topics, slots, consumers) in [
            (Subscribers::Eager(2), 4, 6, 6),
            (Subscribers::Eager(0), 4, 0, 0),
            (polling, 12, 5, 20),
            (Subscribers::polling(10, 3, Duration::ZERO), 10, 3, 6),
            (Subscribers::polling(7, 2, Duration::ZERO), 7, 2, 14),
        ] {
            let all = subscribers.subscriptions(&datacenters, topics);
            assert_eq!((subscribers.slots(3, topics), all.len()), (slots, slots * topics));
            let once: BTreeSet<_> = all.iter().map(|entry| (entry.slot, entry.topic)).collect();
            assert_eq!(once.len(), all.len());
            let names: BTreeSet<_> = all.iter().map(|entry| &entry.consumer).collect();
            let homes: BTreeSet<_> = all.iter().map(|entry| (&entry.consumer, entry.datacenter)).collect();
            assert_eq!((names.len(), homes.len()), (consumers, consumers));
        }
    }
}
