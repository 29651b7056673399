//! Chooses topic and consumer names so that the probe's traffic passes through every Raft group and every
//! store.

use std::collections::BTreeSet;

use serde::Serialize;
use trunkline_placement::replicas_in;
use trunkline_types::{ClusterMap, Datacenter, GroupId, NodeId, Role, TopicId, TopicName};

/// The number of topics to use without a cluster map. They spread over buckets, but their coverage is
/// unknown.
const TOPICS_WITHOUT_MAP: u32 = 16;
/// The number of candidate names to try per bucket or position group.
const CANDIDATES_PER_TARGET: u32 = 16;
/// The maximum length of a probe or datacenter name when it is embedded in a topic or consumer name.
const NAME_BYTES_MAX: usize = 150;

/// A component that a topic's messages pass through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Component {
    /// The ordering group that assigns their IDs.
    Group(GroupId),
    /// The store that accepts their pushes in one datacenter.
    Primary(NodeId),
}

/// How many components of one kind the probe's test messages pass through, for example 3 of the cluster's 4
/// ordering groups. The probe cannot detect the failure of a component that its messages do not reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Coverage {
    /// The kind of component, for example "ordering groups".
    pub component: &'static str,
    /// The number of covered components.
    pub covered: usize,
    /// The total number of components of this kind.
    pub total: usize,
}

/// Returns the common prefix of a probe's topic names.
pub(crate) fn prefix(probe: &str) -> String {
    format!("trunkline-probe.{}.", sanitize(probe))
}

/// Replaces characters that topic and consumer names do not allow, and truncates the result.
fn sanitize(name: &str) -> String {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '_' | '-');
    name.chars().map(|letter| if is_allowed(letter) { letter } else { '-' }).take(NAME_BYTES_MAX).collect()
}

/// Returns topic names that cover all ordering groups and primaries. The same map always yields the same
/// names.
pub(crate) fn topics(prefix: &str, map: Option<&ClusterMap>) -> Vec<String> {
    let name = |number: u32| format!("{prefix}{number}");
    let Some(map) = map else { return (0..TOPICS_WITHOUT_MAP).map(name).collect() };
    let mut missing = all_components(map);
    let mut names = Vec::new();
    for name in (0..map.buckets * CANDIDATES_PER_TARGET).map(name) {
        if missing.is_empty() {
            break;
        }
        if components(map, &name).filter(|component| missing.remove(component)).count() > 0 {
            names.push(name);
        }
    }
    names
}

/// Returns the consumer name for a datacenter and topic. `number` is the index of the subscription, and
/// spreads subscriptions round-robin over the position groups.
pub(crate) fn consumer(map: Option<&ClusterMap>, topic: TopicId, datacenter: &str, number: usize) -> String {
    let name = |suffix: u32| format!("{}-{suffix}", sanitize(datacenter));
    let Some(map) = map else { return name(0) };
    let wanted = number % usize::from(map.position_groups);
    let is_wanted = |name: &String| usize::from(map.position_group(topic, name).number) == wanted;
    let mut names = (0..u32::from(map.position_groups) * CANDIDATES_PER_TARGET).map(name);
    names.find(is_wanted).unwrap_or_else(|| name(0))
}

/// Returns the coverage of the given topics and subscriptions.
pub(crate) fn coverage(
    map: &ClusterMap,
    topics: &[String],
    subscriptions: &[(TopicId, String)],
) -> [Coverage; 3] {
    let seen: BTreeSet<Component> = topics.iter().flat_map(|name| components(map, name)).collect();
    let positions = subscriptions.iter().map(|(topic, consumer)| map.position_group(*topic, consumer));
    let positions: BTreeSet<GroupId> = positions.collect();
    let is_group = |component: &&Component| matches!(component, Component::Group(_));
    let groups = seen.iter().filter(is_group).count();
    let (ordering, position) = (usize::from(map.ordering_groups), usize::from(map.position_groups));
    [
        Coverage { component: "ordering groups", covered: groups, total: ordering },
        Coverage { component: "position groups", covered: positions.len(), total: position },
        Coverage {
            component: "stores as coordinator",
            covered: seen.len() - groups,
            total: all_components(map).len() - ordering,
        },
    ]
}

fn all_components(map: &ClusterMap) -> BTreeSet<Component> {
    let groups = (0..map.ordering_groups).map(|number| Component::Group(GroupId::ordering(number)));
    let stores = map.nodes_of(Role::MessageStore).map(|node| Component::Primary(node.id));
    groups.chain(stores).collect()
}

/// Returns the components that a topic with this name uses while all stores are up.
fn components<'a>(map: &'a ClusterMap, topic: &str) -> impl Iterator<Item = Component> + use<'a> {
    let bucket = TopicName::new(topic).expect("our names have allowed letters only").bucket(map.buckets);
    let first = move |datacenter: &'a Datacenter| {
        replicas_in(map, bucket, &datacenter.name).first().map(|node| Component::Primary(node.id))
    };
    let group = Component::Group(map.ordering_group(bucket));
    map.datacenters.iter().filter_map(first).chain([group])
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;

    use super::*;

    /// Returns the ID that the topic would get on creation.
    fn id(map: &ClusterMap, name: &str, counter: u64) -> TopicId {
        TopicId::new(counter, TopicName::new(name).expect("valid").bucket(map.buckets))
    }

    #[test]
    fn names_cover_all_groups_and_stores() {
        let dev = MapBuilder::three_datacenters().buckets(256).groups(4, 4).build();
        let real = MapBuilder::three_datacenters().buckets(4_096).groups(64, 64);
        let real = real.nodes(Role::MessageStore, 7).build();
        for map in [dev, real] {
            let names = topics(&prefix("nyc-probe"), Some(&map));
            assert!(names.len() <= all_components(&map).len(), "{} topics", names.len());
            let subscriptions: Vec<_> = names
                .iter()
                .enumerate()
                .map(|(number, name)| {
                    let topic = id(&map, name, number as u64 + 1);
                    (topic, consumer(Some(&map), topic, "nyc", number))
                })
                .collect();
            for Coverage { component, covered, total } in coverage(&map, &names, &subscriptions) {
                assert_eq!(covered, total, "{component}");
            }
        }
    }

    #[test]
    fn names_are_sanitized() {
        assert_eq!(prefix("nyc probe/1"), "trunkline-probe.nyc-probe-1.");
        let names = topics(&prefix(&"ä".repeat(500)), None);
        assert_eq!(names.len(), 16);
        assert!(names.iter().all(|name| TopicName::new(name.as_str()).is_ok()));
        assert_eq!(consumer(None, TopicId(1), "nyc", 7), "nyc-0");
    }
}
