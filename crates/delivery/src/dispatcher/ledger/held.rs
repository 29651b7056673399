//! The messages that clients hold, indexed by ID, by client and by ack deadline.
//!
//! Consecutive messages with the same state form a *run*, which has one entry in each index. A response of new
//! messages that are in no key queue is a single run, and acknowledging them in order only shortens it. Consecutive messages
//! that get the same new ack deadline stay together. Any other change to a message first splits it off into a run of its
//! own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use trunkline_types::MessageId;

use super::history::DeliveryHistory;
use super::keys::KeyOwner;
use crate::dispatcher::client::{Client, Key};

/// The client that holds a message, and its ack deadline.
#[derive(Clone, Debug)]
pub(super) struct Assignment {
    pub(super) client: Client,
    pub(super) owner: KeyOwner,
    pub(super) due_ms: u64,
}

/// The state of a message that a client holds.
#[derive(Clone, Debug)]
pub(super) struct Delivered {
    pub(super) history: DeliveryHistory,
    pub(super) assignment: Assignment,
    /// The state before this delivery, which is restored if the response cannot be sent.
    pub(super) earlier: (DeliveryHistory, Option<Assignment>),
}

/// The messages from `first` up to the run's key in [`HeldMessages::runs`].
#[derive(Debug)]
struct Run {
    first: MessageId,
    /// Boxed because it is large, and a B-tree moves its values at each insertion and removal.
    state: Box<Delivered>,
}

/// The messages that one client holds. It exists only while there are any.
#[derive(Debug, Default)]
pub(super) struct ClientDeliveries {
    /// The last ID of each run.
    runs: BTreeSet<MessageId>,
    count: usize,
    /// The estimated size of the messages. Runs do not record sizes, so each removal subtracts the mean.
    pub(super) bytes: u64,
    /// For a stream, the round of its last response. `last` has the IDs in that response.
    pub(super) round: u64,
    pub(super) last: Vec<MessageId>,
    /// Whether a delivery has failed without a nack since the client last held nothing.
    pub(super) has_failed: bool,
}

impl ClientDeliveries {
    fn remove(&mut self, count: usize) {
        self.bytes -= self.bytes * count as u64 / self.count as u64;
        self.count -= count;
    }
}

/// The messages that clients hold. See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct HeldMessages {
    /// The runs by their last ID, which does not change when their first message is removed.
    runs: BTreeMap<MessageId, Run>,
    count: usize,
    /// Has no entry for [`Client::TokensOnly`]. The values are boxed because a B-tree allocates eleven at once.
    by_client: BTreeMap<Client, Box<ClientDeliveries>>,
    /// The ack deadline and the last ID of each run.
    due: BTreeSet<(u64, MessageId)>,
}

impl HeldMessages {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(super) fn get(&self, id: MessageId) -> Option<&Delivered> {
        self.runs.range(id..).next().filter(|(_, run)| run.first <= id).map(|(_, run)| &*run.state)
    }

    pub(super) fn history_mut(&mut self, id: MessageId) -> Option<&mut DeliveryHistory> {
        self.isolate(id);
        Some(&mut self.runs.get_mut(&id)?.state.history)
    }

    /// Gives the held message `id` a run of its own, which has `key`.
    pub(super) fn set_key(&mut self, id: MessageId, key: Key) {
        self.isolate(id);
        let state = &mut self.runs.get_mut(&id).expect("a client holds the message").state;
        (state.history.key, state.earlier.0.key) = (Some(key), Some(key));
    }

    /// Returns the held IDs in `range`, in ascending order.
    pub(super) fn within(&self, range: Range<MessageId>) -> impl Iterator<Item = MessageId> + '_ {
        let runs = self.runs.range(range.start..).take_while(move |(_, run)| run.first < range.end);
        runs.flat_map(move |(&last, run)| run.first.max(range.start).up_to(range.end.min(last + 1)))
    }

    /// Returns the IDs from `from` on that `client` holds, in ascending order.
    pub(super) fn of_client<'a>(
        &'a self,
        client: &Client,
        from: MessageId,
    ) -> impl Iterator<Item = MessageId> + use<'a> {
        let runs = self.by_client.get(client).into_iter().flat_map(move |held| held.runs.range(from..));
        runs.flat_map(move |&last| self.runs[&last].first.max(from).up_to(last + 1))
    }

    /// Returns the state of each run, and its number of messages.
    pub(super) fn runs(&self) -> impl Iterator<Item = (&Delivered, u64)> {
        self.runs.iter().map(|(&last, run)| (&*run.state, last + 1 - run.first))
    }

    /// Returns the number of messages that `client` holds.
    pub(super) fn count_of(&self, client: &Client) -> usize {
        self.by_client.get(client).map_or(0, |held| held.count)
    }

    /// Returns the estimated size of the messages that `client` holds.
    pub(super) fn bytes_of(&self, client: &Client) -> u64 {
        self.by_client.get(client).map_or(0, |held| held.bytes)
    }

    pub(super) fn client_mut(&mut self, client: &Client) -> Option<&mut ClientDeliveries> {
        self.by_client.get_mut(client).map(|held| &mut **held)
    }

    /// Returns the IDs whose ack deadline has passed, earliest deadline first.
    pub(super) fn overdue(&self, now_ms: u64) -> Vec<MessageId> {
        let runs = self.due.range(..=(now_ms, MessageId::MAX));
        runs.flat_map(|&(_, last)| self.runs[&last].first.up_to(last + 1)).collect()
    }

    /// Returns the earliest ack deadline.
    pub(super) fn next_due(&self) -> Option<u64> {
        self.due.first().map(|&(due_ms, _)| due_ms)
    }

    /// Sets the ack deadline of the held messages among `ids`.
    pub(super) fn set_due(&mut self, ids: Range<MessageId>, due_ms: u64) {
        self.split_before(ids.end);
        self.split_before(ids.start);
        for (&last, run) in self.runs.range_mut(ids) {
            self.due.remove(&(std::mem::replace(&mut run.state.assignment.due_ms, due_ms), last));
            self.due.insert((due_ms, last));
        }
    }

    /// Treats the run of `id`, and the other messages of its client, as delivered at the start of `held_ms`. Ack deadlines
    /// before its end move there. Returns the messages among them that have leases.
    pub(super) fn restart(&mut self, id: MessageId, held_ms: Range<u64>) -> Vec<MessageId> {
        let Some((&last, run)) = self.runs.range(id..).next().filter(|(_, run)| run.first <= id) else {
            return Vec::new();
        };
        let of_client = self.by_client.get(&run.state.assignment.client);
        let runs = of_client.map_or_else(|| BTreeSet::from([last]), |held| held.runs.clone());
        let mut leased = Vec::new();
        for last in runs {
            let run = self.runs.get_mut(&last).expect("the runs of a client exist");
            if run.state.history.is_leased {
                leased.extend(run.first.up_to(last + 1));
            }
            let state = &mut run.state;
            state.history.delivered_at_ms = held_ms.start;
            let due_ms = state.assignment.due_ms.max(held_ms.end);
            self.due.remove(&(std::mem::replace(&mut state.assignment.due_ms, due_ms), last));
            self.due.insert((due_ms, last));
        }
        leased
    }

    /// Adds the messages `ids`, which no client holds, all with the same state. `ids` must not be empty.
    pub(super) fn insert(&mut self, ids: Range<MessageId>, state: Delivered) {
        let count = length(&ids);
        self.count += count;
        if state.assignment.client != Client::TokensOnly {
            self.by_client.entry(state.assignment.client.clone()).or_default().count += count;
        }
        self.add_run(ids.end - 1, Run { first: ids.start, state: Box::new(state) });
    }

    /// Removes a message and returns its state.
    pub(super) fn take(&mut self, id: MessageId) -> Option<Delivered> {
        self.isolate(id);
        self.take_run(id).map(|state| *state)
    }

    /// Removes the run that ends with `last`.
    fn take_run(&mut self, last: MessageId) -> Option<Box<Delivered>> {
        let Run { first, state } = self.runs.remove(&last)?;
        let (Assignment { client, due_ms, .. }, count) = (&state.assignment, length(&(first..last + 1)));
        self.count -= count;
        self.due.remove(&(*due_ms, last));
        if let Some(held) = self.by_client.get_mut(client) {
            held.runs.remove(&last);
            held.remove(count);
            if held.count == 0 {
                self.by_client.remove(client);
            }
        }
        Some(state)
    }

    /// Removes `ids` if a run starts with them and has further messages. Returns the history that they share.
    pub(super) fn shorten_run(&mut self, ids: Range<MessageId>) -> Option<&DeliveryHistory> {
        let first = self.runs.range_mut(ids.start..).next();
        let (_, run) = first.filter(|(last, run)| run.first == ids.start && ids.end <= **last)?;
        let count = length(&ids);
        run.first = ids.end;
        self.count -= count;
        if let Some(held) = self.by_client.get_mut(&run.state.assignment.client) {
            held.remove(count);
        }
        Some(&run.state.history)
    }

    /// Removes the first of `ids`, which a client must hold, and the others of the same run. Returns the ID after them.
    pub(super) fn remove_run(&mut self, ids: Range<MessageId>) -> MessageId {
        self.split_before(ids.start);
        let (&last, _) = self.runs.range(ids.start..).next().expect("a client holds the message");
        if last < ids.end {
            self.take_run(last);
        } else {
            self.shorten_run(ids.clone());
        }
        ids.end.min(last + 1)
    }

    /// Gives `id` a run of its own, if a client holds it.
    fn isolate(&mut self, id: MessageId) {
        self.split_before(id + 1);
        self.split_before(id);
    }

    /// Splits the run that contains both `id` and the ID before it, if there is one.
    fn split_before(&mut self, id: MessageId) {
        if let Some((_, run)) = self.runs.range_mut(id..).next().filter(|(_, run)| run.first < id) {
            let head = Run { first: std::mem::replace(&mut run.first, id), state: run.state.clone() };
            self.add_run(id - 1, head);
        }
    }

    fn add_run(&mut self, last: MessageId, run: Run) {
        let Assignment { client, due_ms, .. } = &run.state.assignment;
        self.due.insert((*due_ms, last));
        if let Some(held) = self.by_client.get_mut(client) {
            held.runs.insert(last);
        }
        self.runs.insert(last, run);
    }
}

fn length(ids: &Range<MessageId>) -> usize {
    usize::try_from(ids.end - ids.start).expect("a run fits in one response")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use trunkline_position::AttemptCounts;

    fn state(client: &Client, due_ms: u64) -> Delivered {
        let history = DeliveryHistory::new(None, AttemptCounts::default());
        let assignment = Assignment { client: client.clone(), owner: KeyOwner::Response(1), due_ms };
        Delivered { earlier: (history.clone(), None), history, assignment }
    }

    proptest! {
        #[test]
        fn runs_behave_like_single_messages(steps in prop::collection::vec((0..6, 1..24_u64, 0..6_u64), 0..80)) {
            let clients = [Client::Stream("a".into()), Client::Stream("b".into())];
            let mut held = HeldMessages::default();
            // The client, the ack deadline and the nacks of each message.
            let mut model: BTreeMap<MessageId, (&Client, u64, u32)> = BTreeMap::new();
            for (step, id, number) in steps {
                let id = MessageId(id);
                match step {
                    0 if model.range(id..=id + number).next().is_none() => {
                        let client = &clients[usize::from(id.0.is_multiple_of(2))];
                        held.insert(id..id + number + 1, state(client, number));
                        model.extend(id.up_to(id + number + 1).map(|id| (id, (client, number, 0))));
                    }
                    1 => prop_assert_eq!(held.take(id).is_some(), model.remove(&id).is_some()),
                    2 if held.shorten_run(id..id + 1).is_some() => prop_assert!(model.remove(&id).is_some()),
                    3 => {
                        held.set_due(id..id + number, number);
                        model.range_mut(id..id + number).for_each(|(_, message)| message.1 = number);
                    }
                    4 => {
                        held.history_mut(id).into_iter().for_each(|history| history.nacks += 1);
                        model.entry(id).and_modify(|message| message.2 += 1);
                    }
                    5 if model.contains_key(&id) => {
                        let end = held.remove_run(id..id + number + 1);
                        prop_assert!(id < end && end <= id + number + 1);
                        prop_assert!(id.up_to(end).all(|id| model.remove(&id).is_some()));
                    }
                    _ => {}
                }
                let states = MessageId(0).up_to(MessageId(32)).filter_map(|id| {
                    let Delivered { assignment, history, .. } = held.get(id)?;
                    Some((id, (&assignment.client, assignment.due_ms, history.nacks)))
                });
                prop_assert_eq!(&states.collect::<BTreeMap<_, _>>(), &model);
                prop_assert_eq!(held.len(), model.len());
                prop_assert!(held.within(id..id + number).eq(model.range(id..id + number).map(|(&id, _)| id)));
                let due: BTreeSet<_> = model.iter().map(|(&id, message)| (message.1, id)).collect();
                let overdue: Vec<_> = due.range(..=(number, MessageId::MAX)).map(|&(_, id)| id).collect();
                prop_assert_eq!(held.overdue(number), overdue);
                for client in &clients {
                    let own = model.iter().filter(|(_, message)| message.0 == client).map(|(&id, _)| id);
                    prop_assert_eq!(held.count_of(client), own.clone().count());
                    prop_assert!(held.of_client(client, id).eq(own.filter(|&own| own >= id)));
                }
            }
        }
    }
}
