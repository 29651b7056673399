//! The rules that find problems. They report causes and omit symptoms: a datacenter that is cut off is one problem,
//! not one for each of its nodes, Raft groups and replication streams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use trunkline_api::admin_v1::ProblemSeverity::{self, Critical, Notice, Warning};
use trunkline_api::admin_v1::{
    DiskStatus, GetChangeResponse, NodeReport, NodeState, NodeStatus, Problem, SloVerdict, StatusResponse,
};
use trunkline_placement::{ImbalanceCause, replicas_in};
use trunkline_types::limits::PRODUCERS_PER_STORE_MAX;
use trunkline_types::recovery::RecoveryNumber;
use trunkline_types::{BACKUP_STATUS_TOPIC, Bucket, ClusterMap, Datacenter, GroupId, NodeId, Phase, Role};
use trunkline_wire::internal::PollStoreResponse;

use crate::resize::{holds_moving_bucket, notable_imbalances};
use crate::summary::{DAY_SECONDS, has_quorum, is_running, reports};
use crate::upgrade::supported_version;
use crate::{LastBackup, copied_percent, disk_left, used_percent};

/// The replication lag in milliseconds from which there is a problem. A node that restarts is back sooner.
pub const LAG_MS: u64 = 5_000;
/// A disk that will be full sooner than this is a problem. The capacity plan never expects less than 16 days to be left.
pub const DISK_TIME_LEFT_MIN: Duration = Duration::from_secs(14 * 24 * 3_600);
/// The next step if an open transaction delays readers.
pub const LONG_TRANSACTION_ADVICE: &str = "Readers continue when it ends or times out. See `trunkline transactions list`. If \
    the producer will not return, run `trunkline transactions abort ID`.";
/// The effects that an operator confirms before aborting a transaction.
pub const ABORT_WARNING: &str = "This discards the messages and offsets of the open transaction, and its producer gets an error. A job \
    that has already checkpointed the transaction, as Flink does, loses these messages.";
/// The error of a store in another datacenter that still replicates, although it has not reported its status.
pub const RESPONDS_LATE: &str = "it runs, but did not respond in time";
/// The commands that work without a quorum, as the next steps quote them.
const WITHOUT_QUORUM: [&str; 4] =
    ["`trunkline status", "`trunkline heal", "`trunkline slo", "`trunkline cluster recover"];
/// The capacity plan fills a disk to 85%.
const DISK_PERCENT: u64 = 90;
const DISK_DAYS_CRITICAL: f64 = 1.0;
/// A change that has made no progress for this long is a problem.
const CHANGE_STALLED_SECONDS: f64 = 60.0;
/// Each value of `NodeReport.bottleneck`, with its description and its remedy.
const BOTTLENECKS: [(&str, &str, &str); 4] = [
    ("cpu", "work waits for the CPU", "Add cores, or more nodes of these roles"),
    ("disk", "writes wait for the disk", "Add stores, or use faster disks"),
    (
        "wan",
        "messages wait for another datacenter",
        "Add WAN bandwidth or remote stores, compress the messages",
    ),
    ("ordering", "messages wait for their IDs", "Give the message-id nodes more cores or faster disks"),
];
/// The number of names that a summary lists before it counts the rest.
pub(crate) const NAMES_MAX: usize = 3;

/// Returns the problems, most severe first. The other derived fields of `response` must be set.
pub(crate) fn find(response: &StatusResponse, map: &ClusterMap, polls: &[PollStoreResponse]) -> Vec<Problem> {
    if map.version == 0 {
        let summary = "the cluster is not initialized, or this process cannot reach its seeds";
        let next_step = "Start the nodes of all datacenters, and run `trunkline cluster init --map FILE`. If that is \
                         done, check the addresses in the setting `cluster.seeds`.";
        return vec![problem(Critical, "not_initialized", summary, next_step)];
    }
    let cluster = Cluster::new(response, map);
    // Problems of equal severity keep this order, in which causes come first.
    let mut problems = cluster.datacenters();
    problems.extend(cluster.slow_links());
    problems.extend(cluster.disks());
    problems.extend(cluster.slow_disks());
    problems.extend(cluster.nodes());
    problems.extend(cluster.running().filter_map(damage));
    problems.extend(cluster.running().filter_map(stranded));
    let is_down = |name: &str| !cluster.is_reachable(name) && !cluster.slow.contains(name);
    problems.extend(crate::archive::problems(response, map, is_down));
    problems.extend([cluster.erasure(), cluster.erasure_in_outage()].into_iter().flatten());
    problems.extend(
        [cluster.producer_tables(), cluster.producer_quotas(), cluster.transactions(), cluster.restores()]
            .into_iter()
            .flatten(),
    );
    for datacenter in map.datacenters.iter().filter(|datacenter| cluster.is_reachable(&datacenter.name.0)) {
        problems.extend(cluster.buckets_without_store(datacenter));
        problems
            .extend([Role::Push, Role::Pop].into_iter().filter_map(|role| cluster.missing(role, datacenter)));
    }
    problems.extend(cluster.overload());
    problems.extend(cluster.copying());
    problems.extend(cluster.replication());
    if !cluster.is_isolated() {
        let leaderless = cluster.unfinished_recovery().map_or_else(|| cluster.groups(), |found| vec![found]);
        // Voters are not ready without a leader.
        problems.extend(cluster.not_ready().filter(|_| leaderless.is_empty()));
        problems.extend(leaderless);
    }
    problems.extend(cluster.change());
    problems.extend(cluster.waiting());
    problems.extend(imbalances(map, polls));
    problems.extend(
        [cluster.backup(), cluster.slos(), cluster.versions().or_else(|| cluster.upgrade())]
            .into_iter()
            .flatten(),
    );
    if cluster.lacks_quorum() {
        problems.iter_mut().for_each(omit_commands_that_need_a_quorum);
    }
    problems.sort_by_key(|problem| Reverse(problem.severity));
    problems
}

/// Removes the sentences that recommend such a command from the next step.
fn omit_commands_that_need_a_quorum(problem: &mut Problem) {
    let works = |sentence: &&str| {
        let mut commands = sentence.match_indices("`trunkline ").map(|(at, _)| &sentence[at..]);
        commands.all(|command| WITHOUT_QUORUM.iter().any(|working| command.starts_with(working)))
    };
    let kept: String = problem.next_step.split_inclusive(". ").filter(works).collect();
    if kept != problem.next_step {
        let step =
            format!("{} Further steps are shown when the cluster has a quorum again.", kept.trim_end());
        step.trim_start().clone_into(&mut problem.next_step);
    }
}

/// The cluster as seen from the datacenter in which the status was requested.
struct Cluster<'a> {
    response: &'a StatusResponse,
    map: &'a ClusterMap,
    /// The datacenters in which at least one node has responded.
    reachable: BTreeSet<&'a str>,
    /// The datacenters with a store that [responds late](RESPONDS_LATE). The silence of their nodes proves nothing.
    slow: BTreeSet<&'a str>,
}

impl<'a> Cluster<'a> {
    fn new(response: &'a StatusResponse, map: &'a ClusterMap) -> Self {
        let responded = reports(&response.nodes).filter(|(node, _)| node.state() != NodeState::Unreachable);
        let late = reports(&response.nodes).filter(|(node, _)| node.error == RESPONDS_LATE);
        let slow: BTreeSet<_> = late.map(|(_, status)| status.datacenter.as_str()).collect();
        let reachable = responded.map(|(_, status)| status.datacenter.as_str());
        Self { response, map, reachable: reachable.filter(|name| !slow.contains(name)).collect(), slow }
    }

    fn is_reachable(&self, datacenter: &str) -> bool {
        self.reachable.contains(datacenter)
    }

    /// Returns whether the map group has certainly lost its quorum, as seen from here.
    fn lacks_quorum(&self) -> bool {
        let name = GroupId::MAP.to_string();
        self.slow.is_empty()
            && self.response.groups.iter().any(|group| group.name == name && !has_quorum(group))
    }

    /// Returns the command that recovers the datacenters in which a store or a voter of the map runs, or `None` if their voters
    /// are a majority.
    fn recover_command(&self) -> Option<String> {
        let members = self.running().filter(|status| self.map.member(NodeId(status.node)).is_some());
        let survivors: BTreeSet<&str> = members.map(|status| status.datacenter.as_str()).collect();
        let voters = trunkline_placement::voters(self.map, GroupId::MAP);
        let surviving = voters.iter().filter(|voter| survivors.contains(voter.datacenter.0.as_str())).count();
        (surviving > 0 && 2 * surviving <= voters.len())
            .then(|| format!("`trunkline cluster recover {}`", Vec::from_iter(survivors).join(" ")))
    }

    /// Returns a sentence on the recovery from a lost quorum, with a leading space. It is empty if that does not apply.
    fn recover_step(&self) -> String {
        let command = self.recover_command().filter(|_| self.lacks_quorum());
        command.map_or_else(String::new, |command| {
            format!(
                " Only if the data of the other datacenters is lost, run {command} \
                 (docs/operations/lost-datacenter.md)."
            )
        })
    }

    /// Returns the reports of the nodes that have responded with the expected identity.
    fn running(&self) -> impl Iterator<Item = &'a NodeReport> + use<'a> {
        reports(&self.response.nodes).filter(|(node, _)| is_running(node)).map(|(_, status)| status)
    }

    fn has_running(&self, role: Role, datacenter: &str) -> bool {
        self.running().any(|status| status.role == role.as_str() && status.datacenter == datacenter)
    }

    fn running_ids(&self) -> BTreeSet<NodeId> {
        self.running().map(|status| NodeId(status.node)).collect()
    }

    /// Returns whether the running change is adding or removing this node. Clients do not depend on such a node.
    fn is_in_transit(&self, status: &NodeReport) -> bool {
        let id = NodeId(status.node);
        self.map.node(id).is_none() && self.map.member(id).is_some()
    }

    /// Returns the names of the datacenters that count for durability, other than the one in which the status was requested.
    fn remote(&self) -> Vec<&'a str> {
        let names = self.map.datacenters.iter().map(|datacenter| datacenter.name.0.as_str());
        names.filter(|name| *name != self.response.datacenter).collect()
    }

    /// Returns whether several datacenters are unreachable, and no other is. The likely cause is then the local network.
    fn is_isolated(&self) -> bool {
        let remote = self.remote();
        remote.len() > 1 && !remote.iter().any(|name| self.is_reachable(name) || self.slow.contains(name))
    }

    fn datacenters(&self) -> Vec<Problem> {
        if !self.is_isolated() {
            let others = self.map.all_datacenters().filter(|one| !self.slow.contains(one.name.0.as_str()));
            return others.filter_map(|datacenter| self.datacenter(datacenter)).collect();
        }
        let (local, remote) = (&self.response.datacenter, list(&self.remote()));
        let summary = format!("datacenter {local} is cut off from {remote}, or they are down");
        let next_step = self.heal_command().unwrap_or_else(|| {
            format!(
                "Run `trunkline status` in another datacenter. If that works, repair the network of {local}. Until \
                 then, {local} accepts LOCAL pushes, but its consumers receive no new messages.{}",
                self.recover_step()
            )
        });
        vec![located(local, problem(Critical, "datacenter_cut_off", summary, next_step))]
    }

    fn datacenter(&self, datacenter: &Datacenter) -> Option<Problem> {
        let name = datacenter.name.0.as_str();
        let found = match (self.is_reachable(name), datacenter.lost) {
            (true, false) => return None,
            (true, true) => problem(
                Warning,
                "datacenter_lost",
                format!("datacenter {name} responds, but is declared lost"),
                format!("Run `trunkline datacenters declare-recovered {name}`."),
            ),
            (false, true) => problem(
                Warning,
                "datacenter_lost",
                format!("datacenter {name} is declared lost"),
                "Rebuild or remove it as described in docs/operations/lost-datacenter.md.",
            ),
            (false, false) => {
                let next_step = self.heal_command().unwrap_or_else(|| {
                    format!(
                        "Check the network and the machines of {name}. It catches up automatically when it returns. \
                         For a long outage, see docs/operations/lost-datacenter.md.{}",
                        self.recover_step()
                    )
                });
                let from = self.disconnected_from(name);
                let from = if from.is_empty() { String::new() } else { format!(" from {}", list(&from)) };
                let severity =
                    if self.map.datacenter(&datacenter.name).is_some() { Critical } else { Warning };
                let summary = format!("datacenter {name} is unreachable{from}");
                problem(severity, "datacenter_unreachable", summary, next_step)
            }
        };
        Some(located(name, found))
    }

    fn slow_links(&self) -> impl Iterator<Item = Problem> {
        self.slow.iter().map(|name| {
            let local = &self.response.datacenter;
            let nodes = reports(&self.response.nodes).filter(|(_, status)| status.datacenter == *name);
            let silent = nodes.filter(|(node, _)| node.state() == NodeState::Unreachable);
            let silent = list(&Vec::from_iter(silent.map(|(node, _)| node.name.as_str())));
            let summary = format!(
                "the link between {local} and {name} is congested, or {name} is overloaded: {silent} did not respond in time"
            );
            let next_step = format!(
                "Check the bandwidth and the packet loss between {local} and {name}. To check the nodes, run \
                 `trunkline status` in {name}."
            );
            located(name, problem(Warning, "link_slow", summary, next_step))
        })
    }

    /// Reports each store or voter whose disk is much slower than those of its peers.
    fn slow_disks(&self) -> impl Iterator<Item = Problem> {
        self.running().filter(|status| status.disk_slow).map(|status| {
            let summary = format!("the disk of {} is much slower than those of its peers", status.name);
            let is_store = status.role == Role::MessageStore.as_str();
            let effect = if is_store && self.has_slow_lone_store(&status.datacenter) {
                "Clients must push in another datacenter until the disk is fast again."
            } else {
                "Other nodes have taken over its work, and return it when the disk is fast again."
            };
            let next_step = format!(
                "{effect} Check the disk, and what else uses it. If it is failing, see docs/operations/replacing-a-node.md."
            );
            located(&status.datacenter, problem(Warning, "disk_slow", summary, next_step))
        })
    }

    /// Returns whether a store of `datacenter` has a slow disk, and no sibling that can take its pushes.
    fn has_slow_lone_store(&self, datacenter: &str) -> bool {
        let mut stores = self.running().filter(|status| status.role == Role::MessageStore.as_str());
        stores.any(|status| status.datacenter == datacenter && status.disk_slow)
            && replicas_in(self.map, Bucket(0), &datacenter.into()).len() == 1
    }

    /// Returns the reachable datacenters that have no contact with `unreachable`: the local one, and those whose stores
    /// have no replication stream from it.
    fn disconnected_from(&self, unreachable: &str) -> Vec<&'a str> {
        let has_stream = |to: &str| {
            let mut pairs = self.response.replication.iter();
            pairs.any(|pair| pair.from == unreachable && pair.to == to && pair.streams_up > 0)
        };
        let names = self.map.datacenters.iter().map(|datacenter| datacenter.name.0.as_str());
        names
            .filter(|name| {
                self.is_reachable(name) && (*name == self.response.datacenter || !has_stream(name))
            })
            .collect()
    }

    /// Returns the next step if `trunkline cut` has disconnected a datacenter.
    fn heal_command(&self) -> Option<String> {
        let cut_off = self.response.cut_off.iter();
        let commands: Vec<String> = cut_off.map(|name| format!("`trunkline heal {name}`")).collect();
        (!commands.is_empty()).then(|| format!("Run {}.", list(&commands)))
    }

    /// Reports the nodes that are down, except those of unreachable datacenters.
    fn nodes(&self) -> impl Iterator<Item = Problem> {
        let nodes = reports(&self.response.nodes).filter(|(_, status)| self.is_reachable(&status.datacenter));
        nodes.filter_map(|(node, status)| Some(located(&status.datacenter, node_problem(node, status)?)))
    }

    fn not_ready(&self) -> Option<Problem> {
        // A store that is catching up has its own problem, and so have a slow disk and a running change.
        let is_explained = |status: &NodeReport| {
            catch_up_progress(status).is_some()
                || status.disk_slow
                || self.is_in_transit(status)
                || (status.role == Role::Push.as_str() && self.has_slow_lone_store(&status.datacenter))
        };
        let nodes = reports(&self.response.nodes);
        let nodes =
            nodes.filter(|(node, status)| node.state() == NodeState::NotReady && !is_explained(status));
        let names: Vec<&str> = nodes.map(|(node, _)| node.name.as_str()).collect();
        let next_step = "Wait if a node has just started. Otherwise, its log shows what it is waiting for.";
        let summary = format!("{} {} not ready", list(&names), inflect(&names, "is", "are"));
        (!names.is_empty()).then(|| problem(Warning, "node_not_ready", summary, next_step))
    }

    /// Reports the new nodes that are not in the map yet, with the command that adds them.
    fn waiting(&self) -> Option<Problem> {
        let nodes = &self.response.waiting_nodes;
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        let are_stores = reports(nodes).all(|(_, status)| {
            status.role == Role::MessageStore.as_str()
                && self.map.datacenter(&status.datacenter.as_str().into()).is_some()
        });
        let command = if are_stores {
            let addresses: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
            format!("stores add {}", addresses.join(" "))
        } else {
            "cluster apply --map FILE".to_owned()
        };
        let summary =
            format!("{} {} to be added to the cluster", list(&names), inflect(&names, "waits", "wait"));
        let next_step = format!(
            "Run `trunkline {command}`. To take the place of a lost node, use `trunkline nodes replace`."
        );
        (!names.is_empty()).then(|| problem(Notice, "node_waiting", summary, next_step))
    }

    fn missing(&self, role: Role, datacenter: &Datacenter) -> Option<Problem> {
        let name = datacenter.name.0.as_str();
        // Nodes that report no version do not list push and pop nodes either.
        let is_listed = self.running().any(|status| {
            status.datacenter == name && status.role == Role::MessageId.as_str() && !status.version.is_empty()
        });
        (is_listed && !self.has_running(role, name)).then(|| {
            let summary = format!("datacenter {name} has no running {role} node");
            let next_step = format!(
                "Start one. Until then, the clients of {name} must use another datacenter. If one is running, check \
                 that the message-id nodes of {name} can reach its address, the setting `advertise.{role}`."
            );
            located(name, problem(Critical, "service_missing", summary, next_step))
        })
    }

    fn buckets_without_store(&self, datacenter: &Datacenter) -> Option<Problem> {
        let (name, running) = (&datacenter.name, self.running_ids());
        let mut stores = self.map.nodes_of(Role::MessageStore).filter(|store| store.datacenter == *name);
        if stores.all(|store| running.contains(&store.id)) {
            return None;
        }
        let has_store =
            |bucket| replicas_in(self.map, bucket, name).iter().any(|store| running.contains(&store.id));
        let buckets = (0..self.map.buckets).filter_map(|bucket| u16::try_from(bucket).ok().map(Bucket));
        let count = buckets.filter(|bucket| !has_store(*bucket)).count();
        let summary = format!("datacenter {name} has no store for {count} of {} buckets", self.map.buckets);
        let next_step =
            format!("Start the stores of {name}. Until then, pushes in {name} to those buckets fail.");
        (count > 0).then(|| located(&name.0, problem(Critical, "buckets_unavailable", summary, next_step)))
    }

    /// Reports the groups that an interrupted `trunkline cluster recover` has not restarted.
    fn unfinished_recovery(&self) -> Option<Problem> {
        // The term is 0 if no voter has reported it.
        let is_left = |term: u64| term > 0 && RecoveryNumber::of(term) < self.map.recovery();
        let groups = self.response.groups.iter().filter(|group| is_left(group.term));
        let names: Vec<&str> = groups.map(|group| group.name.as_str()).collect();
        let survivors =
            Vec::from_iter(self.map.all_datacenters().map(|datacenter| datacenter.name.0.as_str()));
        let summary = format!("the recovery of the cluster has not restarted {}", list(&names));
        let next_step =
            format!("If it has stopped, repeat `trunkline cluster recover {}`.", survivors.join(" "));
        (!names.is_empty()).then(|| problem(Critical, "recovery_unfinished", summary, next_step))
    }

    fn groups(&self) -> Vec<Problem> {
        // An unreachable datacenter has its own problem, which names the recovery.
        let are_all_reachable =
            self.map.datacenters.iter().all(|one| one.lost || self.is_reachable(&one.name.0));
        let recover = if are_all_reachable { self.recover_step() } else { String::new() };
        let start = format!("Start the voters that are down.{recover}");
        let causes = [
            (false, ", because no majority of the voters is reachable", start.as_str()),
            (
                true,
                "",
                "An election takes a few seconds. If it takes longer, check the network between the voters.",
            ),
        ];
        let report = |(quorum, cause, next_step): (bool, &str, &str)| {
            let leaderless = self.response.groups.iter().filter(|group| group.leader.is_empty());
            let affected = leaderless.filter(|group| has_quorum(group) == quorum);
            let names: Vec<&str> = affected.map(|group| group.name.as_str()).collect();
            let (noun, has) = (inflect(&names, "group", "groups"), inflect(&names, "has", "have"));
            let summary = format!("Raft {noun} {} {has} no leader{cause}", list(&names));
            (!names.is_empty()).then(|| problem(Critical, "no_leader", summary, next_step))
        };
        causes.into_iter().filter(|(quorum, ..)| *quorum || self.slow.is_empty()).filter_map(report).collect()
    }

    /// Reports the streams between running stores that are broken or slow, by pair of datacenters.
    fn replication(&self) -> Vec<Problem> {
        let running = self.running_ids();
        let mut lags: BTreeMap<(bool, &str, &str), u64> = BTreeMap::new();
        for status in self.running().filter(|status| !self.is_in_transit(status)) {
            let late = status.replication.iter().filter(|stream| stream.behind_ms >= LAG_MS);
            for stream in late.filter(|stream| running.contains(&NodeId(stream.from))) {
                let key = (stream.connected, stream.from_datacenter.as_str(), status.datacenter.as_str());
                let lag = lags.entry(key).or_default();
                *lag = stream.behind_ms.max(*lag);
            }
        }
        let report = |((connected, from, to), lag_ms): ((bool, &str, &str), u64)| {
            let path = if from == to { format!("within {to}") } else { format!("from {from} to {to}") };
            let seconds = lag_ms / 1_000;
            let found = if connected {
                let next_step = format!(
                    "Wait if the lag shrinks, as it does after an outage. Otherwise, check the disks of {to} and the \
                     bandwidth {path}."
                );
                let summary = format!("replication {path} is {seconds} s behind");
                problem(Warning, "replication_behind", summary, next_step)
            } else {
                let summary = format!("replication {path} has been disconnected for {seconds} s");
                let next_step = format!("Check the network {path}, and the logs of the stores in {to}.");
                problem(Warning, "replication_disconnected", summary, next_step)
            };
            located(to, found)
        };
        lags.into_iter().map(report).collect()
    }

    /// Reports disks that are equally full as one problem, because their nodes probably share a file system.
    fn disks(&self) -> Vec<Problem> {
        let mut filling: BTreeMap<_, Vec<(&NodeReport, &DiskStatus)>> = BTreeMap::new();
        for (node, status) in reports(&self.response.nodes) {
            let Some(disk) = &node.disk else { continue };
            if let Some(severity) = disk_severity(disk) {
                let key = (disk.full, severity == Critical, used_percent(disk));
                filling.entry(key).or_default().push((status, disk));
            }
        }
        let fullest_first = filling.into_iter().rev();
        fullest_first.map(|((_, is_critical, _), nodes)| disk_problem(is_critical, nodes)).collect()
    }

    fn copying(&self) -> impl Iterator<Item = Problem> {
        // During a change, a store that is still ready copies only the index of buckets that it gains.
        let is_gaining =
            |status: &NodeReport| self.is_in_transit(status) || (self.map.change.is_some() && status.ready);
        self.running().filter(move |status| !is_gaining(status)).filter_map(|status| {
            let summary = format!("{} is catching up: {}", status.name, catch_up_progress(status)?);
            let next_step = "Wait until it is ready before you stop another store.";
            Some(located(&status.datacenter, problem(Warning, "store_copying", summary, next_step)))
        })
    }

    /// Reports the running change: as a warning if it waits for a node that is down or makes no progress, and otherwise as
    /// a notice.
    fn change(&self) -> Option<Problem> {
        let change = self.map.change.as_ref()?;
        let (id, phase) = (change.id, change.phase);
        let progress = self.response.change.as_ref().filter(|progress| progress.change_id == id);
        let is_awaited = |status: &NodeReport| match progress {
            Some(progress) => progress.waiting_for.iter().any(|wait| wait.name == status.name),
            None => phase != Phase::Cancel && holds_moving_bucket(self.map, NodeId(status.node)),
        };
        // The old voter of a replacement is often down, and may have the name of the new one.
        let is_needed = |status: &NodeReport| {
            status.role == Role::MessageStore.as_str()
                || self.map.target().node(NodeId(status.node)).is_some()
        };
        let down = reports(&self.response.nodes).filter(|(node, _)| !is_running(node));
        let down = down.filter(|(_, status)| is_needed(status) && is_awaited(status));
        let names: Vec<&str> = down.map(|(node, _)| node.name.as_str()).collect();
        if names.is_empty() {
            if let Some(stalled) = self.stalled_change(id, phase, progress) {
                return Some(stalled);
            }
            let percent = progress.filter(|_| phase == Phase::Copy).and_then(copied_percent);
            let copied = percent.map(|percent| format!(" and has copied {percent}%")).unwrap_or_default();
            let summary = format!("change {id} is in phase {phase}{copied}");
            let next_step =
                "It continues automatically. `trunkline cluster change status` shows its progress.";
            return Some(problem(Notice, "change_running", summary, next_step));
        }
        let summary = format!(
            "change {id} waits in phase {phase} for {}, which {} down",
            list(&names),
            inflect(&names, "is", "are")
        );
        let next_step = format!(
            "Start {}. If a disk is lost, run `trunkline nodes replace`.{}",
            inflect(&names, "it", "them"),
            cancel_step(phase)
        );
        Some(problem(Warning, "change_waiting", summary, next_step))
    }

    /// Reports a change that makes no progress, with the nodes and Raft groups that it waits for.
    fn stalled_change(&self, id: u64, phase: Phase, progress: Option<&GetChangeResponse>) -> Option<Problem> {
        // Only the leader of the map group reports more than 0.
        let stalls =
            self.running().filter_map(|status| status.stats.get("message_id_change_stalled_seconds"));
        let seconds =
            stalls.copied().reduce(f64::max).filter(|seconds| *seconds >= CHANGE_STALLED_SECONDS)?;
        let waits = progress.iter().flat_map(|progress| &progress.waiting_for);
        let waits: Vec<String> = waits.map(|wait| format!("{} {}", wait.name, wait.reason)).collect();
        let cause = if waits.is_empty() { String::new() } else { format!(": {}", list(&waits)) };
        let summary = format!("change {id} has made no progress in phase {phase} for {seconds:.0} s{cause}");
        let next_step = format!(
            "If a disk is full, free space on it. If the copy's rate limit is very low, raise it with `trunkline \
             cluster change set-rate`. Otherwise, check the log of the node that the change waits for, and restart \
             that node.{}",
            cancel_step(phase)
        );
        Some(problem(Warning, "change_stalled", summary, next_step))
    }

    fn backup(&self) -> Option<Problem> {
        let backup = LastBackup::find(&self.response.nodes).filter(LastBackup::is_overdue)?;
        let age = match backup.age.as_secs() {
            seconds @ ..120 => format!("{seconds} seconds"),
            seconds @ ..7_200 => format!("{} minutes", seconds / 60),
            seconds @ ..172_800 => format!("{} hours", seconds / 3_600),
            seconds => format!("{} days", seconds / 86_400),
        };
        let summary = match backup.number {
            0 => format!("no backup has succeeded for {age}"),
            _ => format!("the last backup is {age} old"),
        };
        let next_step = format!(
            "Check the output of `trunkline backup create`. If backups were stopped on purpose, delete the topic \
             {BACKUP_STATUS_TOPIC}."
        );
        Some(problem(Warning, "backup_overdue", summary, next_step))
    }

    /// This is only a notice, because a probe's verdict lags behind a repair by five minutes.
    fn slos(&self) -> Option<Problem> {
        let names = self.names_where(|status| {
            status.slo.as_ref().is_some_and(|slo| slo.verdict() == SloVerdict::Violated)
        });
        let summary = format!("{} measured a violated SLO in the last five minutes", list(&names));
        (!names.is_empty()).then(|| problem(Notice, "slo_violated", summary, "Run `trunkline slo`."))
    }

    fn producer_tables(&self) -> Option<Problem> {
        let names = self.names_where(|status| {
            status.store.is_some_and(|store| store.producers >= PRODUCERS_PER_STORE_MAX / 2)
        });
        let summary =
            format!("the table of producers is full for generated producer IDs on {}", list(&names));
        let next_step = "New clients push without deduplication. Restart producers less often, delete unused topics, \
                         or add stores. See docs/operations/limits.md.";
        (!names.is_empty()).then(|| problem(Warning, "producers_full", summary, next_step))
    }

    /// Reports one bottleneck: the one that throttles the most push servers. Among equals it is the first on the path of a
    /// message, because that also delays the later steps.
    fn overload(&self) -> Option<Problem> {
        let throttled = |resource: &str| self.names_where(|status| status.throttled_by == resource);
        let mut bottlenecks = BOTTLENECKS;
        bottlenecks.sort_by_key(|(resource, ..)| Reverse(throttled(resource).len()));
        bottlenecks.iter().find_map(|(resource, cause, remedy)| {
            // A slow disk has its own problem, and more stores would not help.
            let is_explained = *resource == "disk" && self.running().any(|status| status.disk_slow);
            let names = self.names_where(|status| status.bottleneck == *resource && !(is_explained && status.disk_slow));
            let (names, place) = if names.is_empty() && !is_explained {
                (throttled(resource), ", which throttles")
            } else {
                (names, " on")
            };
            let summary = format!("the cluster is overloaded: {cause}{place} {}", list(&names));
            let next_step = format!(
                "{remedy}. `trunkline quota set` can limit the largest tenants. See docs/operations/overload.md."
            );
            (!names.is_empty()).then(|| problem(Warning, "overloaded", summary, next_step))
        })
    }

    /// Only a notice, like [`Self::producer_quotas`].
    fn restores(&self) -> Option<Problem> {
        let names = self.running().flat_map(|status| &status.restoring_topics).map(String::as_str);
        let names = Vec::from_iter(names.collect::<BTreeSet<_>>());
        let noun = inflect(&names, "topic", "topics");
        let summary = format!("an unfinished restore or import blocks {noun} {}", list(&names));
        let next_step = "Clients cannot use such a topic. If the restore or import has stopped, repeat it, or run \
                         `trunkline topics delete TOPIC`.";
        (!names.is_empty()).then(|| problem(Notice, "restore_unfinished", summary, next_step))
    }

    /// This is only a notice, because one tenant must not be able to make the cluster unhealthy.
    fn producer_quotas(&self) -> Option<Problem> {
        let names =
            self.running().flat_map(|status| &status.principals_at_producer_quota).map(String::as_str);
        let names = Vec::from_iter(names.collect::<BTreeSet<_>>());
        let summary =
            format!("the quota of producers is full for generated producer IDs of {}", list(&names));
        let next_step = "Their new clients push without deduplication. Restart producers less often, or raise the \
                         quota with `trunkline quota set --principal NAME --producers COUNT`.";
        (!names.is_empty()).then(|| problem(Notice, "producer_quota_full", summary, next_step))
    }

    /// Only a notice, like [`Self::producer_quotas`].
    fn transactions(&self) -> Option<Problem> {
        let mut long = Vec::from_iter(self.running().flat_map(|status| &status.long_transactions));
        long.sort_by_key(|one| Reverse(one.age_ms));
        let names = Vec::from_iter(long.iter().map(|one| {
            let place = if one.topic.is_empty() { "a consumer group" } else { &one.topic };
            format!("{:?} in {place} for {} s", one.transactional_id, one.age_ms / 1_000)
        }));
        let summary = format!("open transactions delay readers: {}", list(&names));
        (!names.is_empty()).then(|| problem(Notice, "long_transaction", summary, LONG_TRANSACTION_ADVICE))
    }

    /// An unreachable store reports nothing itself, and the others do not start their deadline while a datacenter is away.
    fn erasure_in_outage(&self) -> Option<Problem> {
        let mut away = BTreeSet::new();
        for status in self.running() {
            let Some(deadline) = status.stats.get("storage_erasure_deadline_seconds") else { continue };
            for stream in status.replication.iter().filter(|stream| !stream.connected) {
                if Duration::from_millis(stream.behind_ms).as_secs_f64() > *deadline {
                    away.insert(stream.from_datacenter.as_str());
                }
            }
        }
        let names = Vec::from_iter(away).join(", ");
        let summary = format!(
            "stores in {names} have been unreachable for longer than the deadline for erasing deleted data"
        );
        let next_step = "Bring them back, or remove them and wipe their disks (docs/operations/erasure.md).";
        (!names.is_empty()).then(|| problem(Warning, "erasure_overdue", summary, next_step))
    }

    fn erasure(&self) -> Option<Problem> {
        let names = self.names_where(|status| {
            let age = status.stats.get("storage_unerased_age_seconds");
            age.zip(status.stats.get("storage_erasure_deadline_seconds"))
                .is_some_and(|(age, deadline)| age > deadline)
        });
        let summary = format!(
            "{} {} missed the deadline for erasing deleted data",
            list(&names),
            inflect(&names, "has", "have")
        );
        let next_step = "Wait if a node has just returned. Otherwise, check for a full disk or corrupt data \
                         (docs/operations/erasure.md).";
        (!names.is_empty()).then(|| problem(Warning, "erasure_overdue", summary, next_step))
    }

    fn versions(&self) -> Option<Problem> {
        let versions: BTreeSet<_> =
            self.running().map(|status| (status.version.as_str(), supported_version(status))).collect();
        let summary = format!("the nodes run {} different versions", versions.len());
        (versions.len() > 1).then(|| problem(Notice, "mixed_versions", summary, "Finish the upgrade."))
    }

    fn upgrade(&self) -> Option<Problem> {
        let upgrade = self.response.upgrade.as_ref().filter(|upgrade| upgrade.target > upgrade.active)?;
        let (active, target) = (upgrade.active, upgrade.target);
        let summary =
            format!("the nodes support feature version {target}, but the cluster uses version {active}");
        let next_step = if upgrade.required > active {
            "Finalizing has begun, so a rollback is no longer possible. Repeat `trunkline upgrade finalize`."
        } else {
            "Run `trunkline upgrade finalize` when you no longer need to roll back."
        };
        Some(problem(Notice, "upgrade_not_finalized", summary, next_step))
    }

    fn names_where(&self, condition: impl Fn(&NodeReport) -> bool) -> Vec<&'a str> {
        self.running().filter(|status| condition(status)).map(|status| status.name.as_str()).collect()
    }
}

/// Returns a sentence on how to cancel a change, with a leading space. It is empty if `phase` is too late for that.
fn cancel_step(phase: Phase) -> &'static str {
    let can_cancel = matches!(phase, Phase::Copy | Phase::Vote);
    if can_cancel { " To give up, run `trunkline cluster change cancel`." } else { "" }
}

/// Returns how much a store has copied and how much is left, or `None` if the node is not a store that is catching up.
fn catch_up_progress(status: &NodeReport) -> Option<String> {
    let store = status.store.filter(|store| store.catching_up || store.indexes_copying > 0)?;
    Some(if store.indexes_copying > 0 {
        let (copied, left) = (store.index_entries_copied, store.index_entries_missing);
        format!("{copied} index entries copied, at least {left} left")
    } else {
        format!("{} records copied, {} left", store.records_copied, store.records_missing)
    })
}

fn node_problem(node: &NodeStatus, status: &NodeReport) -> Option<Problem> {
    let NodeStatus { name, address, .. } = node;
    match node.state() {
        NodeState::Unreachable => {
            let (severity, next_step) = if status.role.parse().is_ok_and(Role::is_stateful) {
                (
                    Warning,
                    "Check its process and its log. If its disk is lost, see docs/operations/replacing-a-node.md.",
                )
            } else {
                (Notice, "Check its process and its log, unless it was stopped on purpose.")
            };
            Some(problem(severity, "node_down", format!("{name} does not respond at {address}"), next_step))
        }
        NodeState::NeedsReplacement => Some(problem(
            Warning,
            "node_needs_replacement",
            format!("a node with a new data directory responds at the address of {name}"),
            format!("Mount the original disk. If it is lost, run `trunkline nodes replace {name} {name}`."),
        )),
        NodeState::Unspecified | NodeState::Up | NodeState::NotReady => None,
    }
}

/// Reports the damage that a store's scrubber could not repair.
fn damage(status: &NodeReport) -> Option<Problem> {
    let (name, scrub) = (&status.name, status.scrub.filter(crate::is_damaged)?);
    let found = if scrub.index_corrupt {
        let next_step = "Check its disk, and replace the store (docs/operations/replacing-a-node.md).";
        problem(Warning, "index_corrupt", format!("the index of {name} is corrupt"), next_step)
    } else {
        let items = if scrub.unrepaired == 1 { "record or chunk" } else { "records or chunks" };
        let summary = format!("{name} cannot repair {} corrupt {items}", scrub.unrepaired);
        let next_step = "Start the stores that are down, because they may have intact copies. If all are running, see \
                         docs/operations/disks.md.";
        problem(Warning, "data_corrupt", summary, next_step)
    };
    Some(located(&status.datacenter, found))
}

/// Reports the buckets that a store keeps although the map no longer assigns them to it.
fn stranded(status: &NodeReport) -> Option<Problem> {
    let count = status.store.map(|store| store.buckets_stranded).filter(|count| *count > 0)?;
    let noun = if count == 1 { "bucket" } else { "buckets" };
    let summary = format!("{} keeps {count} {noun} that it has lost without being drained", status.name);
    let next_step = "Its data directory may have been restored from an older copy. Check its log, and replace the store \
                     (docs/operations/replacing-a-node.md).";
    Some(located(&status.datacenter, problem(Warning, "buckets_stranded", summary, next_step)))
}

/// Reports the stores that are much fuller than the others of their datacenter. These are only notices, because a disk
/// that is about to fill has its own problem.
fn imbalances(map: &ClusterMap, polls: &[PollStoreResponse]) -> impl Iterator<Item = Problem> {
    notable_imbalances(map, polls).into_iter().filter_map(|(imbalance, summary)| {
        let next_step = match imbalance.cause {
            ImbalanceCause::NeedsRebalance => "Run `trunkline stores rebalance`.",
            ImbalanceCause::LargeBucket { .. } => {
                "Add partitions to its largest topic with `trunkline topics update TOPIC --partitions N`, shorten its \
                 retention, or give the store a larger disk."
            }
            ImbalanceCause::TooFewStores => "Add a store with `trunkline stores add`, or enlarge the smaller disks.",
        };
        let datacenter = &map.node(imbalance.store)?.datacenter;
        Some(located(&datacenter.0, problem(Notice, "stores_unbalanced", summary, next_step)))
    })
}

/// Returns the severity of the problem that is reported for `disk`, or `None` if it has enough space.
pub fn disk_severity(disk: &DiskStatus) -> Option<ProblemSeverity> {
    let days = disk.days_left.unwrap_or(f64::INFINITY);
    if disk.full || days < DISK_DAYS_CRITICAL {
        return Some(Critical);
    }
    let is_soon = days * DAY_SECONDS < DISK_TIME_LEFT_MIN.as_secs_f64();
    (is_soon || used_percent(disk) >= DISK_PERCENT).then_some(Warning)
}

/// Describes the disks of `nodes`, which are equally full. `nodes` must not be empty.
fn disk_problem(is_critical: bool, mut nodes: Vec<(&NodeReport, &DiskStatus)>) -> Problem {
    // Name the stores first, because their data fills a shared disk.
    nodes.sort_by_key(|(status, _)| status.role != Role::MessageStore.as_str());
    let names: Vec<&str> = nodes.iter().map(|(status, _)| status.name.as_str()).collect();
    let (first, disk) = nodes[0];
    let days_left = nodes.iter().filter_map(|(_, disk)| disk.days_left).reduce(f64::min);
    let (reason, condition) = match (disk.full, days_left) {
        (true, _) => ("disk_full", "full".to_owned()),
        (false, None) => ("disk_filling", format!("{}% full", used_percent(disk))),
        (false, Some(_)) => {
            let left = disk_left(&DiskStatus { days_left, ..*disk });
            ("disk_filling", format!("{}% full and will be full in {left}", used_percent(disk)))
        }
    };
    let (noun, is) = (inflect(&names, "disk", "disks"), inflect(&names, "is", "are"));
    let summary = format!("the {noun} of {} {is} {condition}", list(&names));
    let next_step = "A store accepts no messages while its disk is full. Delete other files, or enlarge the disk. Otherwise, delete topics, or \
                     shorten retention with `trunkline topics update TOPIC --retention-age AGE`. \
                     `trunkline topics list` shows the size of each topic.";
    let is_local = nodes.iter().all(|(status, _)| status.datacenter == first.datacenter);
    let found = problem(if is_critical { Critical } else { Warning }, reason, summary, next_step);
    if is_local { located(&first.datacenter, found) } else { found }
}

pub(crate) fn problem(
    severity: ProblemSeverity,
    reason: &str,
    summary: impl Into<String>,
    next_step: impl Into<String>,
) -> Problem {
    Problem {
        severity: severity.into(),
        reason: reason.to_owned(),
        summary: summary.into(),
        next_step: next_step.into(),
        datacenter: String::new(),
    }
}

pub(crate) fn located(datacenter: &str, problem: Problem) -> Problem {
    Problem { datacenter: datacenter.to_owned(), ..problem }
}

/// Formats names as "a", "a and b", "a, b and c" or "a, b, c and 2 more".
pub(crate) fn list(names: &[impl AsRef<str>]) -> String {
    let mut parts: Vec<String> = names.iter().take(NAMES_MAX).map(|name| name.as_ref().to_owned()).collect();
    if names.len() > NAMES_MAX {
        parts.push(format!("{} more", names.len() - NAMES_MAX));
    }
    let last = parts.pop().unwrap_or_default();
    if parts.is_empty() { last } else { format!("{} and {last}", parts.join(", ")) }
}

/// Returns the word that agrees with the number of `names`.
fn inflect(names: &[&str], singular: &'static str, plural: &'static str) -> &'static str {
    if names.len() == 1 { singular } else { plural }
}
