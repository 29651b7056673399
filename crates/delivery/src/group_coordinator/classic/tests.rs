//! Members are named by their client IDs. Sessions last 10 s, and the rebalance timeout is 30 s.

use proptest::prelude::*;
use trunkline_api::v1::GroupError::*;
use trunkline_api::v1::{AssignedTopic, MemberProperties, MemberProtocol};

use super::*;

struct Driver {
    machine: Classic,
    now_ms: u64,
    calls: u64,
    stored: Membership,
    saving: Option<Membership>,
    responses: BTreeMap<CallId, Response>,
}

fn id(name: &str) -> String {
    format!("{name}-{:032x}", 0)
}

fn edit(
    mut request: JoinConsumerGroupRequest,
    change: impl FnOnce(&mut MemberProperties),
) -> JoinConsumerGroupRequest {
    change(request.properties.as_mut().unwrap());
    request
}

fn first(name: &str, protocols: &[&str]) -> JoinConsumerGroupRequest {
    let protocols = protocols.iter().map(|&name| MemberProtocol { name: name.into(), ..Default::default() });
    let properties = MemberProperties {
        client_id: name.into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 30_000,
        protocols: protocols.collect(),
        ..Default::default()
    };
    JoinConsumerGroupRequest {
        protocol_type: "consumer".into(),
        properties: Some(properties),
        ..Default::default()
    }
}

fn again(name: &str) -> JoinConsumerGroupRequest {
    JoinConsumerGroupRequest { member_id: id(name), ..first(name, &["range"]) }
}

fn first_static(name: &str) -> JoinConsumerGroupRequest {
    edit(first(name, &["range"]), |properties| properties.instance_id = Some(name.into()))
}

impl Driver {
    fn load(stored: Membership) -> Self {
        let machine = Classic::new(stored.clone(), Outbox::default(), 0);
        Self { machine, now_ms: 0, calls: 0, stored, saving: None, responses: BTreeMap::new() }
    }

    /// Returns generation 1 with the group leader `a`, which is static, and the member `b`. Neither has synced.
    fn completing() -> Self {
        let mut driver = Self::load(Membership::default());
        driver.join(first_static("a"));
        driver.join(first("b", &["range"]));
        driver.advance(500);
        driver
    }

    fn stable() -> Self {
        let mut driver = Self::completing();
        driver.sync("a");
        driver.sync("b");
        driver.settle();
        driver
    }

    fn call(&mut self, call: impl FnOnce(&mut Classic, u64, CallId)) -> CallId {
        self.calls += 1;
        call(&mut self.machine, self.now_ms, CallId(self.calls));
        self.collect();
        CallId(self.calls)
    }

    /// Carries out the effects, and checks that no response reveals a generation before it is saved.
    fn collect(&mut self) {
        for effect in self.machine.outbox.take(&self.machine.membership) {
            match effect {
                Effect::Save(membership) => {
                    assert!(membership.generation >= self.stored.generation || membership.generation == 1);
                    assert_eq!(membership.members.is_empty(), membership.state() == Empty);
                    assert!(self.saving.replace(membership).is_none(), "one save at a time");
                }
                Effect::Respond(call, response) => {
                    if let Response::Join(join) = &response {
                        assert!(join.generation <= self.stored.generation, "{join:?}");
                    }
                    assert!(self.responses.insert(call, response).is_none(), "one response per call");
                }
                Effect::GenerationStarted | Effect::MemberExpired(_) => {}
            }
        }
    }

    fn save(&mut self) {
        if let Some(membership) = self.saving.take() {
            self.stored = membership;
            self.machine.saved(self.now_ms);
            self.collect();
        }
    }

    fn settle(&mut self) {
        self.save();
        self.save();
    }

    fn advance(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        self.settle();
        while let Some(at_ms) = self.machine.next_tick_ms().filter(|at_ms| *at_ms <= end_ms) {
            self.now_ms = self.now_ms.max(at_ms);
            self.machine.tick(self.now_ms);
            self.collect();
            self.settle();
        }
        self.now_ms = end_ms;
    }

    /// Advances the time while the members in `names` send heartbeats.
    fn advance_alive(&mut self, seconds: u64, names: &[&str]) {
        for _ in 0..seconds {
            for name in names {
                self.heartbeat(name);
            }
            self.advance(1_000);
        }
    }

    fn identity(&self, name: &str) -> MemberIdentity {
        MemberIdentity { member_id: id(name), instance_id: None, generation: self.stored.generation }
    }

    fn join(&mut self, request: JoinConsumerGroupRequest) -> CallId {
        self.call(|machine, now_ms, call| machine.join(now_ms, call, request, 0))
    }

    fn sync(&mut self, name: &str) -> CallId {
        self.sync_with(name, b"for b".to_vec())
    }

    fn sync_with(&mut self, name: &str, assignment_of_b: Vec<u8>) -> CallId {
        let (member, assignments) = (Some(self.identity(name)), [(id("b"), assignment_of_b.into())].into());
        let request = SyncConsumerGroupRequest { member, assignments, ..Default::default() };
        self.call(|machine, now_ms, call| machine.sync(now_ms, call, request))
    }

    fn heartbeat(&mut self, name: &str) -> GroupError {
        let identity = self.identity(name);
        let call = self.call(|machine, now_ms, call| machine.heartbeat(now_ms, call, &identity));
        self.error(call)
    }

    fn leave(&mut self, identity: MemberIdentity) -> CallId {
        self.call(|machine, now_ms, call| machine.leave(now_ms, call, &[identity]))
    }

    fn time_out(&mut self, call: CallId) {
        self.machine.time_out(self.now_ms, call);
        self.collect();
    }

    fn error(&self, call: CallId) -> GroupError {
        match &self.responses[&call] {
            Response::Join(response) => response.error(),
            Response::Sync(response) => response.error(),
            Response::Heartbeat(response) => response.error(),
            Response::Leave(response) => response.errors().next().unwrap(),
            other => panic!("{other:?} is no response of the classic protocol"),
        }
    }

    fn joined(&mut self, call: CallId) -> JoinConsumerGroupResponse {
        self.settle();
        let Response::Join(response) = self.responses[&call].clone() else { panic!("not a join") };
        response
    }

    fn synced(&mut self, call: CallId) -> SyncConsumerGroupResponse {
        self.settle();
        let Response::Sync(response) = self.responses[&call].clone() else { panic!("not a sync") };
        response
    }

    fn member_ids(&self) -> Vec<String> {
        self.stored.members.iter().map(|member| member.member_id.clone()).collect()
    }
}

#[test]
fn invalid_joins_change_nothing() {
    let (new, large) = (|| first("c", &["range"]), vec![0_u8; MEMBERSHIP_BYTES_MAX]);
    for (request, error) in [
        (edit(first("c", &[]), |properties| properties.session_timeout_ms = 5_999), InvalidSessionTimeout),
        (edit(new(), |properties| properties.session_timeout_ms = 1_800_001), InvalidSessionTimeout),
        (first("c", &["roundrobin"]), InconsistentGroupProtocol),
        (JoinConsumerGroupRequest { protocol_type: "connect".into(), ..new() }, InconsistentGroupProtocol),
        (edit(new(), |properties| properties.protocols[0].metadata = large.into()), GroupMaxSizeReached),
        (again("c"), UnknownMemberId),
        (edit(again("b"), |properties| properties.instance_id = Some("a".into())), FencedInstanceId),
    ] {
        let mut driver = Driver::stable();
        let call = driver.join(request);
        assert_eq!((driver.error(call), driver.saving), (error, None));
    }
}

#[test]
fn first_rebalance_waits_for_more_members_and_takes_a_vote() {
    let mut driver = Driver::load(Membership::default());
    let leader = driver.join(first("c", &["range", "sticky"]));
    driver.advance(400);
    let follower = driver.join(first("a", &["own", "sticky", "range"]));
    driver.join(first("b", &["sticky", "range"]));
    driver.advance(499);
    assert!(driver.responses.is_empty());
    driver.advance(1);
    let (leader, follower) = (driver.joined(leader), driver.joined(follower));
    assert_eq!((follower.generation, follower.protocol.as_str(), follower.leader_id), (1, "sticky", id("c")));
    assert_eq!((leader.members.len(), follower.members.len()), (3, 0));
    assert!(leader.members.iter().all(|member| member.protocols().len() == 1));
}

#[test]
fn offered_ids_delay_the_join_phase_and_count_as_members() {
    let offer = |name: &str| JoinConsumerGroupRequest { require_member_id: true, ..first(name, &["range"]) };
    let mut driver = Driver::stable();
    for index in 2..=MEMBERS_MAX {
        let call = driver.join(offer(&index.to_string()));
        assert_eq!(
            driver.error(call),
            if index < MEMBERS_MAX { MemberIdRequired } else { GroupMaxSizeReached }
        );
    }
    assert_eq!(driver.saving, None);
    for name in ["2", "a", "b"] {
        driver.join(again(name));
    }
    driver.advance(9_999);
    assert_eq!(driver.stored.state(), PreparingRebalance);
    driver.advance(1);
    assert_eq!(driver.member_ids(), ["2", "a", "b"].map(id));
    assert_eq!(driver.stored.generation, 2);
}

#[test]
fn assignments_are_sent_after_their_save() {
    let mut driver = Driver::completing();
    let (replaced, timed_out) = (driver.sync("b"), driver.sync("b"));
    assert_eq!(driver.error(replaced), RebalanceInProgress);
    driver.time_out(timed_out);
    assert!(driver.synced(timed_out).pending);
    let calls = [driver.sync("b"), driver.sync("a"), driver.sync("b")];
    assert!(calls.iter().all(|call| !driver.responses.contains_key(call)));
    assert_eq!(calls.map(|call| driver.synced(call).assignment), ["for b", "", "for b"]);
    assert_eq!(driver.stored.state(), Stable);
}

#[test]
fn oversized_assignments_start_a_rebalance() {
    let mut driver = Driver::completing();
    let calls = [driver.sync("b"), driver.sync_with("a", vec![0; MEMBERSHIP_BYTES_MAX])];
    assert_eq!(calls.map(|call| driver.synced(call).error()), [RebalanceInProgress, GroupMaxSizeReached]);
    assert_eq!(driver.stored.state(), PreparingRebalance);
}

#[test]
fn known_member_starts_a_rebalance_only_with_a_reason() {
    // A cooperative member reports revoked partitions in its metadata, which starts the second rebalance.
    let revoked = || edit(again("b"), |properties| properties.protocols[0].metadata = vec![1_u8].into());
    for (mut driver, request, state) in [
        (Driver::stable(), again("b"), Stable),
        (Driver::stable(), again("a"), PreparingRebalance),
        (Driver::stable(), revoked(), PreparingRebalance),
        (Driver::completing(), again("a"), CompletingRebalance),
        (Driver::completing(), revoked(), PreparingRebalance),
    ] {
        let call = driver.join(request);
        driver.settle();
        assert_eq!(driver.stored.state(), state);
        assert_eq!(driver.responses.contains_key(&call), state != PreparingRebalance);
    }
}

#[test]
fn late_members_are_removed_unless_they_are_static() {
    let mut driver = Driver::stable();
    let call = driver.join(first("c", &["range"]));
    assert_eq!(driver.heartbeat("b"), RebalanceInProgress);
    driver.advance_alive(30, &["a", "b"]);
    assert_eq!(driver.joined(call).leader_id, id("c"));
    assert_eq!(driver.member_ids(), ["a", "c"].map(id));
    driver.sync("c");
    driver.advance_alive(30, &["a", "c"]);
    assert_eq!(driver.member_ids(), [id("c")], "a has not synced");
}

#[test]
fn member_stays_joined_after_pending() {
    let mut driver = Driver::stable();
    let call = driver.join(first("c", &["range"]));
    driver.time_out(call);
    assert!(!driver.responses.contains_key(&call), "the member is not saved yet");
    assert!(driver.joined(call).pending);
    driver.join(again("a"));
    driver.join(again("b"));
    let call = driver.join(again("c"));
    assert_eq!((driver.joined(call).generation, driver.stored.members.len()), (2, 3));
}

#[test]
fn static_member_restarts_without_a_rebalance_and_fences_its_predecessor() {
    let restart = |driver: &mut Driver, random: u128| {
        driver.call(|machine, now_ms, call| machine.join(now_ms, call, first_static("a"), random))
    };
    let mut driver = Driver::stable();
    let call = restart(&mut driver, 1);
    let response = driver.joined(call);
    assert_eq!((response.generation, response.leader_id, response.members.len()), (1, id("a"), 0));
    assert_eq!((driver.stored.state(), &driver.stored.leader_id), (Stable, &response.member_id));
    let call = driver.leave(MemberIdentity { instance_id: Some("a".into()), ..driver.identity("a") });
    assert_eq!(driver.error(call), FencedInstanceId);

    driver.join(first("c", &["range"]));
    let fenced = restart(&mut driver, 2);
    restart(&mut driver, 3);
    assert_eq!(driver.joined(fenced).error(), FencedInstanceId);
}

#[test]
fn topics_are_watched_from_a_restart_of_the_leader_until_the_next_generation() {
    let mut driver = Driver::stable();
    assert_eq!(driver.machine.watched_topics(), None);
    driver.call(|machine, now_ms, call| machine.join(now_ms, call, first_static("a"), 1));
    driver.settle();
    let mut stored = driver.stored;
    for (member, topic) in stored.members.iter_mut().zip(*b"tu") {
        let properties = member.properties.as_mut().unwrap();
        properties.protocols[0].metadata = vec![0, 0, 0, 0, 0, 1, 0, 1, topic].into();
        properties.has_denied_topics = topic == b'u';
        member.assignment = vec![0, 0, 0, 0, 0, 1, 0, 1, topic, 0, 0, 0, 1, 0, 0, 0, 4].into();
    }
    let mut successor = Driver::load(stored);
    assert_eq!(successor.machine.watched_topics(), Some(vec![("t".to_owned(), 5)]));
    for (partitions, expected) in [(5, Unspecified), (6, RebalanceInProgress)] {
        let topics = [("t".to_owned(), AssignedTopic { topic_id: 1, partitions })].into();
        successor.machine.set_catalog(0, Catalog { topics, ..Catalog::default() });
        assert_eq!(successor.heartbeat("b"), expected);
    }
    successor.join(first_static("a"));
    successor.join(again("b"));
    successor.settle();
    assert_eq!((successor.stored.generation, successor.stored.leader_restarted), (2, false));
}

#[test]
fn last_member_leaves_an_empty_generation() {
    let mut driver = Driver::load(Membership { generation: i32::MAX, ..Driver::stable().stored });
    driver.advance_alive(10, &["a"]);
    assert_eq!((driver.heartbeat("a"), driver.heartbeat("b")), (RebalanceInProgress, UnknownMemberId));
    let call = driver.leave(MemberIdentity { instance_id: Some("a".into()), ..Default::default() });
    assert!(!driver.responses.contains_key(&call) && !driver.machine.is_idle());
    driver.settle();
    assert_eq!((driver.error(call), driver.machine.is_idle()), (Unspecified, true));
    let protocol_type = "consumer".into();
    assert_eq!(
        driver.stored,
        Membership { state: Empty.into(), generation: 1, protocol_type, ..Default::default() }
    );
}

#[test]
fn successor_continues_each_phase() {
    let mut driver = Driver::load(Driver::stable().stored);
    driver.advance_alive(40, &["a", "b"]);
    assert_eq!((driver.heartbeat("b"), driver.stored.generation), (Unspecified, 1));

    let mut driver = Driver::load(Driver::completing().stored);
    let calls = [driver.sync("b"), driver.sync("a")];
    assert_eq!(driver.synced(calls[0]).assignment, "for b");

    driver.join(again("a"));
    driver.settle();
    let mut driver = Driver::load(driver.stored);
    let call = driver.join(again("b"));
    driver.advance(9_999);
    assert!(!driver.responses.contains_key(&call), "a must join again");
    driver.advance(1);
    assert_eq!(driver.joined(call).leader_id, id("b"));
}

proptest! {
    #[test]
    fn every_call_is_answered_once(steps in prop::collection::vec((0..10_u8, 0..3_usize, 0..40_000_u64), 0..60)) {
        let mut driver = Driver::load(Membership::default());
        for (kind, member, number) in steps {
            let name = ["a", "b", "c"][member];
            let is_member = driver.machine.membership.members.iter().any(|member| member.member_id == id(name));
            match kind {
                0 | 1 => _ = driver.join(if is_member { again(name) } else { first(name, &["range"]) }),
                2 => _ = driver.call(|machine, now_ms, call| machine.join(now_ms, call, first_static("s"), call.0.into())),
                3 | 4 => _ = driver.sync(name),
                5 => _ = driver.leave(driver.identity(name)),
                6 => driver.time_out(CallId(driver.calls.saturating_sub(number % 4))),
                7 => driver.save(),
                8 => driver.advance(500),
                _ => driver.advance(number),
            }
        }
        driver.advance(600_000);
        prop_assert!(driver.machine.is_idle());
        prop_assert_eq!(driver.responses.len() as u64, driver.calls);
    }
}
