//! The formats of the trial feature version, which only a build with the Cargo feature `trial-format` supports. They test
//! upgrades, and are the example for a real change of a format.
//!
//! In this version, the entries that an ordering group's leader proposes and the group's snapshots have a checksum:
//!
//! ```text
//! 0xff | XXH3-64 of the rest, big endian | the entry or snapshot in the previous format
//! ```
//!
//! The previous formats start with a lower number, so a binary without the feature rejects these.

use bytes::Bytes;
use trunkline_ordering::group::Entry;
use trunkline_ports::StateMachine;
use trunkline_ports::consensus::EntryValidator;
use trunkline_rpc::Process;
use trunkline_types::{FeatureState, FeatureVersion, SupportedVersions, checksum};

use crate::groups::machine::OrderingMachine;
use crate::shared::metrics::TrialCounters;

/// The feature version that introduces these formats.
const VERSION: FeatureVersion = SupportedVersions::TRIAL.max;
const FORMAT: u8 = 0xff;

/// Converts an encoded entry to the format that the cluster uses. Only this step, the proposal, depends on the cluster map.
pub(crate) fn encode_entry(features: FeatureState, entry: Vec<u8>) -> Vec<u8> {
    if features.active >= VERSION { with_checksum(&entry) } else { entry }
}

fn with_checksum(content: &[u8]) -> Vec<u8> {
    [&[FORMAT][..], &checksum(content).to_be_bytes()[..], content].concat()
}

/// Returns the content of `bytes`, which may have either format, and whether they have the new one.
fn decode(bytes: &[u8]) -> Result<(&[u8], bool), String> {
    let Some((&FORMAT, rest)) = bytes.split_first() else { return Ok((bytes, false)) };
    match rest.split_first_chunk::<8>() {
        Some((expected, content)) if u64::from_be_bytes(*expected) == checksum(content) => {
            Ok((content, true))
        }
        _ => Err("the checksum does not match".to_owned()),
    }
}

/// The state machine of an ordering group, extended by the new formats.
///
/// It never reads the cluster map. A voter can receive an entry in the new format before the map that activates it, and
/// all voters must compute the same state from the same log.
pub(crate) struct Machine {
    inner: OrderingMachine,
    /// Whether the log has had an entry in the new format, which proves that the version is active. Snapshots then have
    /// the new format too.
    is_upgraded: bool,
    process: Process,
    counters: TrialCounters,
}

impl Machine {
    pub(crate) fn new(inner: OrderingMachine, process: Process, counters: TrialCounters) -> Self {
        Self { inner, is_upgraded: false, process, counters }
    }
}

impl StateMachine for Machine {
    fn validator(&self) -> EntryValidator {
        |entry| Entry::decode(decode(entry)?.0).map(drop).map_err(|error| error.to_string())
    }

    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes {
        match decode(entry) {
            Ok((content, is_new)) => {
                self.is_upgraded |= is_new;
                self.counters.entries.inc_by(is_new.into());
                self.inner.apply(index, content)
            }
            Err(error) => {
                self.process.refuse(&format!("entry {index} cannot be applied: {error}"));
                Bytes::new()
            }
        }
    }

    fn applied(&mut self, index: u64) {
        self.inner.applied(index);
    }

    fn snapshot(&self) -> Bytes {
        let snapshot = self.inner.snapshot();
        if !self.is_upgraded {
            return snapshot;
        }
        self.counters.snapshots.inc();
        with_checksum(&snapshot).into()
    }

    fn restore(&mut self, index: u64, snapshot: &[u8]) -> Result<(), String> {
        let (content, is_new) = decode(snapshot)?;
        self.is_upgraded = is_new;
        self.inner.restore(index, content)
    }
}

#[cfg(test)]
mod tests {
    use trunkline_cluster::metadata::Feed;
    use trunkline_testkit::{MapBuilder, Random, SimulatedNetwork, SimulatedNode};
    use trunkline_types::Role;

    use super::*;
    use crate::groups::topology::layout;
    use crate::shared::metrics::Metrics;

    #[tokio::test]
    async fn previous_version_reads_everything_until_the_new_one_is_active() {
        let (map, network) =
            (MapBuilder::three_datacenters().build(), SimulatedNetwork::new(&Random::new(1)));
        let voter = SimulatedNode::start(&network, &map, map.nodes_of(Role::MessageId).next().unwrap(), 1);
        let old = || {
            OrderingMachine::new(layout(&map, 0), voter.ctx.clone(), Metrics::default(), Feed::default()).0
        };
        let new = || Machine::new(old(), voter.ctx.process.clone(), TrialCounters::default());
        let (mut machine, required) = (new(), FeatureState { required: VERSION, ..map.features });
        for (index, features, is_old) in [(1, required, true), (2, FeatureState::finalized(VERSION), false)] {
            let entry = encode_entry(features, Entry::PreferLeader { datacenter: None }.encode());
            assert_eq!((machine.validator()(&entry), old().validator()(&entry).is_ok()), (Ok(()), is_old));
            machine.apply(index, &entry);
            let (snapshot, mut restored) = (machine.snapshot(), new());
            assert_eq!(old().restore(index, &snapshot).is_ok(), is_old);
            restored.restore(index, &snapshot).unwrap();
            assert_eq!(restored.snapshot()[0] == FORMAT, !is_old);
        }
        assert!(new().restore(3, &[&machine.snapshot()[..], b"x".as_slice()].concat()).is_err());
    }
}
