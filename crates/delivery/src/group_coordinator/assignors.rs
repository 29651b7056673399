//! Chooses the partitions that each member of a consumer group should own: its *target*.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use trunkline_api::v1::{AssignedTopic, Member, MemberPartitions};

const UNIFORM: &str = "uniform";
const RANGE: &str = "range";
/// Limits the search for a better balance, which only many different subscriptions make long.
const BALANCING_STEPS_MAX: usize = 1_000_000;

/// One topic, with the indexes of the members that subscribe to it, in order.
struct Topic<'a> {
    name: &'a str,
    partitions: u32,
    subscribers: Vec<usize>,
}

/// The partitions of each member, as the partition's number and the index of its topic.
type Targets = Vec<Vec<(u32, usize)>>;

pub(super) fn exists(name: &str) -> bool {
    name == UNIFORM || name == RANGE
}

/// Replaces the targets of `members` in the `topics` to which they subscribe. Returns the assignor that most of them prefer.
pub(super) fn assign(topics: &BTreeMap<String, AssignedTopic>, members: &mut [Member]) -> &'static str {
    let new = |(name, topic): (_, &AssignedTopic)| Topic {
        name,
        partitions: topic.partitions,
        subscribers: Vec::new(),
    };
    let mut topics = Vec::from_iter(topics.iter().map(|(name, topic)| new((name.as_str(), topic))));
    let mut kept = Targets::new();
    for (index, member) in members.iter_mut().enumerate() {
        let mut own = Vec::new();
        for (name, partitions) in entries(member) {
            let target = std::mem::take(&mut partitions.target);
            if partitions.subscribed
                && let Ok(at) = topics.binary_search_by_key(&name.as_str(), |topic| topic.name)
            {
                topics[at].subscribers.push(index);
                own.extend(
                    target.into_iter().filter(|one| *one < topics[at].partitions).map(|one| (one, at)),
                );
            }
        }
        kept.push(own);
    }
    let votes =
        |name| members.iter().flat_map(|one| &one.state).filter(|state| state.assignor == name).count();
    let (name, targets) = if votes(RANGE) > votes(UNIFORM) {
        (RANGE, range(&topics, members))
    } else {
        (UNIFORM, uniform(&topics, kept))
    };
    for (state, mut target) in members.iter_mut().flat_map(|member| &mut member.state).zip(targets) {
        target.sort_unstable();
        for (partition, at) in target {
            state.partitions.get_mut(topics[at].name).expect("it subscribes").target.push(partition);
        }
    }
    name
}

fn entries(member: &mut Member) -> impl Iterator<Item = (&String, &mut MemberPartitions)> {
    member.state.iter_mut().flat_map(|state| &mut state.partitions)
}

/// Divides each topic into consecutive ranges, so that one member gets the same numbers in topics of the same size. Instance
/// IDs determine the order, so a static member keeps its range when it restarts.
fn range(topics: &[Topic<'_>], members: &[Member]) -> Targets {
    let mut targets = vec![Vec::new(); members.len()];
    for (at, topic) in topics.iter().enumerate() {
        let mut subscribers = topic.subscribers.clone();
        subscribers
            .sort_by_key(|&index| (members[index].instance_id().is_none(), members[index].instance_id()));
        let mut partitions = 0..topic.partitions;
        for (done, &index) in subscribers.iter().enumerate() {
            let count = partitions.len().div_ceil(subscribers.len() - done);
            targets[index].extend(partitions.by_ref().take(count).map(|partition| (partition, at)));
        }
    }
    targets
}

/// Gives each member about the same number of partitions, and moves as few of those in `targets` as that allows.
fn uniform(topics: &[Topic<'_>], mut targets: Targets) -> Targets {
    let taken = BTreeSet::from_iter(targets.iter().flatten().copied());
    let mut order = Vec::from_iter(topics.iter().enumerate());
    order.sort_by_key(|(_, topic)| topic.subscribers.len());
    for (at, topic) in order {
        let mut loads =
            BTreeSet::from_iter(topic.subscribers.iter().map(|&index| (targets[index].len(), index)));
        for free in (0..topic.partitions).map(|partition| (partition, at)).filter(|one| !taken.contains(one))
        {
            let Some((load, index)) = loads.pop_first() else { break };
            targets[index].push(free);
            loads.insert((load + 1, index));
        }
    }
    // Moves take from the end, and thus from all topics in turn.
    targets.iter_mut().for_each(|target| target.sort_unstable());
    let mut steps_left = BALANCING_STEPS_MAX;
    while balance(topics, &mut targets, &mut steps_left) {}
    targets
}

/// Moves partitions from the members that have most to those that have at least two fewer. Returns whether it has moved any.
fn balance(topics: &[Topic<'_>], targets: &mut Targets, steps_left: &mut usize) -> bool {
    let mut loads = BTreeSet::from_iter(targets.iter().map(Vec::len).zip(0_usize..));
    let mut donors = BTreeSet::from_iter(loads.iter().map(|&(load, index)| (Reverse(load), index)));
    let mut has_moved = false;
    while let Some((Reverse(load), from)) = donors.pop_first() {
        let found = loads.iter().take_while(|(lower, _)| lower + 1 < load).find_map(|&(lower, to)| {
            let is_wanted = |(_, at): &(u32, usize)| topics[*at].subscribers.binary_search(&to).is_ok();
            let position = (*steps_left > 0).then(|| targets[from].iter().rposition(is_wanted))?;
            *steps_left = steps_left.saturating_sub(load - position.unwrap_or(0));
            Some((lower, to, position?))
        });
        let Some((lower, to, position)) = found else { continue };
        let moved = targets[from].remove(position);
        targets[to].push(moved);
        for (index, before, after) in [(from, load, load - 1), (to, lower, lower + 1)] {
            loads.remove(&(before, index));
            loads.insert((after, index));
            donors.remove(&(Reverse(before), index));
            donors.insert((Reverse(after), index));
        }
        has_moved = true;
    }
    has_moved
}
