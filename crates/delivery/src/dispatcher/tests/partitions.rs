//! Tests of subscriptions to several partitions. They name messages as `PARTITION:ID`, or `ID` in partition 0.

use std::collections::VecDeque;
use std::ops::Range;

use proptest::prelude::*;
use trunkline_types::PartitionCount;
use trunkline_types::limits::{IN_ORDER_ATTEMPTS_MAX, READ_AHEAD_MESSAGES_MAX};

use super::*;
use crate::dispatcher::merge::{SEGMENTS_KEPT, SEGMENTS_MAX};

/// A dispatcher with stores and a position group that respond at once.
struct World {
    dispatcher: Dispatcher<Message>,
    now_ms: u64,
    calls: u64,
    /// The state of the next acquisition, apart from the acknowledgements.
    ownership: Ownership,
    /// The committed acknowledgements, in packed IDs.
    committed: IntervalSet,
    /// By partition, the retained IDs.
    logs: Vec<Range<u64>>,
    /// By partition, the next ID that a read of new messages returns.
    cursors: Vec<u64>,
    /// The number of messages that such a read takes from one partition before it turns to the next.
    turn: u64,
    /// The read that waits for new messages.
    long_poll: Option<StoreRead>,
    message: fn(MessageId) -> Message,
    /// The responses and the dead letters.
    effects: Vec<Effect<Message>>,
}

/// A response to a Pop.
struct Popped {
    deliveries: Vec<DeliveredMessage<Message>>,
    expired: Vec<ExpiredRangeToken>,
}

impl Popped {
    fn names(&self) -> Vec<String> {
        ids(&self.deliveries).into_iter().map(|(packed, _)| unpack(MessageId(packed)).to_string()).collect()
    }

    fn expired_ranges(&self) -> Vec<Range<MessageId>> {
        self.expired.iter().map(ExpiredRangeToken::range).collect()
    }

    fn tokens(&self) -> Vec<Token> {
        let deliveries = self.deliveries.iter().map(|delivered| Token::from(delivered.token));
        deliveries.chain(self.expired.iter().copied().map(Token::from)).collect()
    }
}

fn id(name: &str) -> MessageId {
    MessageId(name.parse::<PartitionedId>().unwrap().pack())
}

fn set(names: &[&str]) -> IntervalSet {
    names.iter().map(|name| id(name).0..id(name).0 + 1).collect()
}

fn partition(index: usize) -> Partition {
    PartitionCount::MAX.partitions().nth(index).unwrap()
}

fn plain(packed: MessageId) -> Message {
    Message(packed.0, None, None, false, None)
}

impl World {
    /// Returns a subscription with explicit acks. `lengths` has the number of messages in each partition.
    fn new(lengths: &[u64], turn: u64) -> Self {
        Self::with(lengths, turn, |_| {})
    }

    fn with(lengths: &[u64], turn: u64, change: impl FnOnce(&mut Ownership)) -> Self {
        let mut ownership = ownership(0, &[]);
        ownership.policy.ack_mode = AckMode::Explicit;
        ownership.further_partitions = vec![PartitionState::default(); lengths.len() - 1];
        change(&mut ownership);
        let mut world = Self {
            dispatcher: Dispatcher::new(ownership.clone()),
            now_ms: 1_000,
            calls: 0,
            ownership,
            committed: IntervalSet::new(),
            logs: lengths.iter().map(|length| 1..length + 1).collect(),
            cursors: Vec::new(),
            turn,
            long_poll: None,
            message: plain,
            effects: Vec::new(),
        };
        world.take_over();
        world
    }

    /// Replaces the dispatcher with one that starts from the committed state.
    fn take_over(&mut self) {
        self.ownership.fencing_token.0 += 1;
        let mut ownership = self.ownership.clone();
        ownership.further_partitions.resize(self.logs.len() - 1, PartitionState::default());
        for packed in self.committed.iter() {
            let (partition, ids) = PartitionedId::unpack_range(packed).unwrap();
            let acknowledged = match partition.index() {
                0 => &mut ownership.acknowledged,
                index => &mut ownership.further_partitions[index - 1].acknowledged,
            };
            acknowledged.insert(MessageId::raw_range(&ids));
        }
        self.dispatcher = Dispatcher::new(ownership);
        self.cursors = (0..self.logs.len()).map(|index| self.cursor(index)).collect();
        self.long_poll = None;
    }

    fn cursor(&self, index: usize) -> u64 {
        self.dispatcher.cursor(partition(index)).unwrap().0
    }

    fn add_partition(&mut self, length: u64) {
        self.logs.push(1..length + 1);
        self.cursors.push(1);
        self.dispatcher.add_partition(SkipRules::default());
    }

    /// Returns a token of a dispatcher before the first one.
    fn earlier_token(&self, packed: MessageId) -> DeliveryToken {
        let signer = *self.dispatcher.messages.ledger.signer();
        first_attempt(TokenSigner { fencing_token: FencingToken(0), ..signer }, packed.0)
    }

    fn segments(&self) -> usize {
        let merge = self.dispatcher.messages.ledger.merge();
        merge.packed_ranges(MessageId::FIRST..merge.end()).count()
    }

    fn step(&mut self, event: Event<Message>) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front().or_else(|| self.finish_long_poll()) {
            let mut effects = Vec::new();
            self.dispatcher.step(self.now_ms, event, &mut effects);
            for effect in effects {
                events.extend(self.execute(effect));
            }
        }
    }

    fn execute(&mut self, effect: Effect<Message>) -> Option<Event<Message>> {
        match effect {
            Effect::Read(read) => return Some(self.read(read, &[])),
            Effect::ReadRanges(read, further) => return Some(self.read(read, &further)),
            Effect::ReadNew(read) if read.wait => self.long_poll = Some(read),
            Effect::ReadNew(read) => return Some(self.read_new(read)),
            Effect::Commit { number, acknowledged, counts, released, .. } => {
                acknowledged.iter().for_each(|ids| _ = self.committed.insert(ids));
                released.iter().for_each(|ids| self.committed.remove(ids));
                self.ownership.counts.extend(counts);
                self.ownership.counts.retain(|id, _| !self.committed.contains(id.0));
                return Some(Event::Committed { number });
            }
            other => self.effects.push(other),
        }
        None
    }

    /// Returns the retained messages among `packed`, and the earliest ID of their partition.
    fn retained(&self, packed: Range<MessageId>) -> (Vec<(MessageId, Message)>, MessageId) {
        let partition = unpack(packed.start).partition;
        let log = self.logs[partition.index()].clone();
        let log = MessageId::range(PartitionedId::pack_range(partition, MessageId::range(log)));
        assert!(packed.end <= log.end, "{packed:?} includes messages that do not exist");
        (
            packed.start.max(log.start).up_to(packed.end).map(|id| (id, (self.message)(id))).collect(),
            log.start,
        )
    }

    fn read(&mut self, read: StoreRead, further: &[Range<MessageId>]) -> Event<Message> {
        self.long_poll.take_if(|_| read.wait);
        let (mut messages, earliest) = self.retained(read.from..read.from + read.messages_max);
        if further.is_empty() || read.from < earliest {
            let messages = messages.into_iter().map(|(_, message)| message).collect();
            let first_id = read.from.max(earliest);
            return Event::Read { number: read.number, first_id, messages, has_more: false, earliest };
        }
        let further = further.iter().map(|ids| (ids.start, self.retained(ids.clone())));
        messages.extend(further.take_while(|(from, read)| *from >= read.1).flat_map(|(_, read)| read.0));
        Event::ReadRanges { number: read.number, messages, earliest }
    }

    fn has_new(&self) -> bool {
        self.cursors.iter().zip(&self.logs).any(|(cursor, log)| *cursor < log.end)
    }

    fn finish_long_poll(&mut self) -> Option<Event<Message>> {
        let read = self.long_poll.filter(|_| self.has_new())?;
        Some(self.read_new(read))
    }

    fn read_new(&mut self, read: StoreRead) -> Event<Message> {
        let (mut batches, mut count) = (Vec::new(), 0);
        while count < read.messages_max && self.has_new() {
            for index in 0..self.logs.len() {
                let (Range { start, end }, cursor) = (self.logs[index].clone(), self.cursors[index]);
                if cursor < end {
                    let first = cursor.max(start);
                    self.cursors[index] = end.min(first + self.turn);
                    count += self.cursors[index] - first;
                    let [first_id, end, earliest] =
                        [first, self.cursors[index], start].map(|id| pack(partition(index), MessageId(id)));
                    let messages = first_id.up_to(end).map(self.message).collect();
                    batches.push(NewMessages { first_id, messages, is_lost: false, earliest });
                }
            }
        }
        self.long_poll.take_if(|_| !batches.is_empty());
        Event::ReadNew { number: read.number, batches, has_more: self.has_new() }
    }

    fn advance(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while let Some(at) = self.dispatcher.wake_at().filter(|&at| at <= until) {
            assert!(at > self.now_ms, "the wake-up time is in the future");
            self.now_ms = at;
            self.step(Event::Time);
        }
        self.now_ms = until;
    }

    fn start_pop(&mut self, client: &str, messages_max: u64, wait_ms: u64) {
        self.calls += 1;
        self.step(Event::Pop(Pop {
            wait_until_ms: self.now_ms + wait_ms,
            ..plain_pop(self.calls, named(client), messages_max, self.now_ms)
        }));
    }

    fn response(&mut self) -> Option<Popped> {
        let at = self.effects.iter().position(|effect| matches!(effect, Effect::Deliver { .. }))?;
        let Effect::Deliver { deliveries, expired, .. } = self.effects.remove(at) else { unreachable!() };
        Some(Popped { deliveries, expired })
    }

    fn pop(&mut self, client: &str, messages_max: u64) -> Popped {
        self.start_pop(client, messages_max, 0);
        self.response().expect("the Pop is answered at once")
    }

    /// Acknowledges `tokens`, and returns the result after the commit.
    fn ack(&mut self, tokens: &[Token]) -> Result<(), AckRejection> {
        self.step(Event::Ack { ack: 0, tokens: tokens.to_vec(), deadline_ms: self.now_ms + 9_900 });
        let is_result =
            |effect: &Effect<Message>| matches!(effect, Effect::Acked { .. } | Effect::AckRejected { .. });
        let at = self.effects.iter().rposition(is_result).expect("the Ack is answered at once");
        match self.effects.remove(at) {
            Effect::AckRejected { reason, .. } => Err(reason),
            _ => Ok(()),
        }
    }

    fn positions(&self) -> Vec<u64> {
        self.dispatcher.progress().into_iter().map(|(position, _)| position.0).collect()
    }
}

#[test]
fn tokens_and_commits_name_the_partition() {
    let mut world = World::new(&[3, 2], 2);
    let popped = world.pop("a", 9);
    assert_eq!(popped.names(), ["1", "2", "1:1", "1:2", "3"]);
    assert_eq!(Vec::from_iter(popped.deliveries.iter().map(|delivered| delivered.order)), [1, 2, 3, 4, 5]);
    assert_eq!(world.ack(&popped.tokens()[2..]), Ok(()));
    assert_eq!(world.committed, set(&["3", "1:1", "1:2"]));
    let summary = |end, unacknowledged| AckSummary { end: MessageId(end), unacknowledged };
    assert_eq!(world.dispatcher.progress(), [(MessageId(0), summary(4, 2)), (MessageId(2), summary(3, 0))]);
}

#[test]
fn earlier_token_covers_merged_finished_and_unread_messages() {
    let mut world = World::new(&[4, 4], 4);
    let popped = world.pop("a", 9);
    let tokens = popped.tokens();
    world.step(Event::Nack { ack: 0, tokens: vec![Nack::new(tokens[4], None)], commit_by_ms: None });
    assert_eq!(world.ack(&[tokens[1], tokens[6]]), Ok(()));
    world.take_over();
    let whole_run = DeliveryToken { selection: (0, 4), ..popped.deliveries[0].token };
    assert_eq!(world.ack(&[whole_run.into()]), Ok(()));
    assert_eq!(world.committed, set(&["1", "2", "3", "4", "1:3"]));
    let again = world.pop("b", 9);
    assert_eq!(again.names(), ["1:1", "1:2"]);
    assert_eq!(Vec::from_iter(again.deliveries.iter().map(|delivered| delivered.nacks)), [1, 0]);
    assert_eq!(world.pop("c", 9).names(), ["1:4"]);
    let expired = ExpiredTokens { indexes: vec![1], id: id("1:2") };
    assert_eq!(world.ack(&[tokens[0], tokens[5]]), Err(AckRejection::Expired(expired)), "b has it now");
}

#[test]
fn invalid_token_merges_nothing() {
    let mut world = World::new(&[9, 2 * UNACKNOWLEDGED_MAX], 1);
    let forged = DeliveryToken { id: id("1:5"), ..world.earlier_token(id("1:4")) };
    let beyond_window = world.earlier_token(id("1:1") + UNACKNOWLEDGED_MAX);
    for token in [forged, beyond_window, world.earlier_token(id("2:1"))] {
        assert!(matches!(world.ack(&[token.into()]), Err(AckRejection::Expired(_))), "{token:?}");
        assert_eq!((world.segments(), world.committed.len()), (0, 0), "{token:?}");
    }
}

#[test]
fn waiting_pop_receives_the_messages_that_a_token_has_merged() {
    let mut world = World::new(&[0, 0], 1);
    world.start_pop("a", 9, 5_000);
    assert!(world.long_poll.is_some());
    // No read of new messages returns them.
    (world.logs[1].end, world.cursors[1]) = (4, 4);
    let token = world.earlier_token(id("1:3"));
    assert_eq!(world.ack(&[token.into()]), Ok(()));
    assert_eq!(world.response().unwrap().names(), ["1:1", "1:2"]);
}

#[test]
fn long_expired_ranges_do_not_fill_the_window_and_survive_a_takeover() {
    let mut world = World::new(&[0, 0], 1);
    world.logs = vec![1_000_001..1_000_002; 2];
    let ranges = [id("1")..id("1000001"), id("1:1")..id("1:1000001")];
    let first = world.pop("a", 9);
    assert_eq!(
        (first.names(), first.expired_ranges()),
        (vec!["1000001".into(), "1:1000001".into()], ranges.to_vec())
    );
    assert_eq!(world.ack(&first.tokens()[..2]), Ok(()));
    world.take_over();
    assert_eq!(world.pop("b", 9).expired_ranges(), ranges[..1]);
    assert_eq!(world.pop("b", 9).expired_ranges(), ranges[1..]);
    world.take_over();
    assert_eq!(world.ack(&first.tokens()[2..]), Ok(()));
    assert_eq!(world.positions(), [1_000_001; 2]);
    assert_eq!(world.dispatcher.expired_ends(), ranges.map(|range| unpack(range.end)));
}

#[test]
fn trim_of_one_partition_expires_its_waiting_and_prefetched_messages_as_one_range() {
    let mut world = World::new(&[4, 4], 1);
    let first = world.pop("a", 2);
    let nack = Nack::new(first.deliveries[1].token, Some(3_600_000));
    world.step(Event::Nack { ack: 0, tokens: vec![nack], commit_by_ms: None });
    assert_eq!(Vec::from_iter(world.dispatcher.unfinished_partitions()), [partition(0), partition(1)]);
    world.logs[1].start = 4;
    world.step(Event::Trimmed { earliest: id("1:4") });
    let rest = world.pop("b", 9);
    assert_eq!(rest.names(), ["2", "3", "4", "1:4"]);
    assert_eq!(rest.expired_ranges(), [id("1:1")..id("1:4")]);
    assert_eq!(world.ack(&[&first.tokens()[..1], &rest.tokens()[..]].concat()), Ok(()));
    assert_eq!((world.positions(), world.dispatcher.is_idle()), (vec![4, 4], true));
}

#[test]
fn lost_message_is_reported_without_another_read() {
    let mut world = World::new(&[0, 0], 1);
    world.start_pop("a", 9, 5_000);
    let number = world.long_poll.take().unwrap().number;
    let batches = vec![
        NewMessages { first_id: id("1:1"), messages: Vec::new(), is_lost: true, earliest: id("1:1") },
        NewMessages { first_id: id("1"), messages: vec![plain(id("1"))], is_lost: false, earliest: id("1") },
    ];
    world.step(Event::ReadNew { number, batches, has_more: false });
    let popped = world.response().unwrap();
    assert_eq!((popped.names(), popped.expired_ranges()), (vec!["1".into()], vec![id("1:1")..id("1:2")]));
}

#[test]
fn key_in_two_partitions_has_one_client() {
    let mut world = World::new(&[2, 1], 1);
    world.message =
        |packed| Message(packed.0, (unpack(packed).id == MessageId(1)).then_some(7), None, false, None);
    let first = world.pop("a", 1);
    assert_eq!(world.pop("b", 9).names(), ["2"]);
    assert_eq!(world.ack(&first.tokens()), Ok(()));
    assert_eq!(world.pop("b", 9).names(), ["1:1"]);
}

#[test]
fn limit_on_held_messages_counts_all_partitions() {
    let mut world = World::new(&[15_000, 15_000], 100);
    while !world.pop("a", 400).deliveries.is_empty() {}
    assert_eq!(world.dispatcher.outstanding() as u64, HELD_MESSAGES_MAX);
}

#[test]
fn poison_message_is_isolated_from_other_partitions_and_dead_lettered() {
    let mut world = World::with(&[1, 1], 1, |ownership| ownership.policy.attempts_max = Some(2));
    assert_eq!(world.pop("a", 9).names(), ["1", "1:1"]);
    world.advance(31_000);
    let healthy = world.pop("a", 9);
    assert_eq!((healthy.names(), world.ack(&healthy.tokens())), (vec!["1".into()], Ok(())));
    assert_eq!(world.pop("a", 9).names(), ["1:1"]);
    world.advance(31_000);
    assert!(matches!(world.effects.pop(), Some(Effect::DeadLetter(_))), "this push never finishes");
    world.take_over();
    assert!(world.pop("a", 9).deliveries.is_empty());
    let [Effect::DeadLetter(dead)] = &world.effects[..] else { panic!("{:?}", world.effects) };
    assert_eq!((dead.id, dead.message.0), (id("1:1"), id("1:1").0));
    world.step(Event::DeadLettersPushed { moved: vec![id("1:1")], failed: Vec::new(), retry_ms: 0 });
    world.advance(1_000);
    assert_eq!(world.committed, set(&["1", "1:1"]));
}

#[test]
fn dead_letter_in_an_acknowledged_expired_range_frees_its_memory_after_a_sweep() {
    let mut world = World::with(&[12_000; 2], 1, |ownership| {
        ownership.policy.attempts_max = Some(1);
        ownership.counts.insert(id("1"), AttemptCounts { deliveries: 1, ..AttemptCounts::default() });
    });
    let mut tokens = world.pop("a", 1).tokens();
    assert!(world.dispatcher.dead_letter_bytes() > 0);
    tokens.push(world.dispatcher.messages.ledger.signer().expired_range(id("1")..id("2")).into());
    while !tokens.is_empty() {
        assert_eq!(world.ack(&tokens), Ok(()));
        tokens = world.pop("a", 400).tokens();
    }
    assert!(
        world.segments() as u64 <= SEGMENTS_KEPT as u64 + READ_AHEAD_MESSAGES_MAX,
        "{}",
        world.segments()
    );
    world.step(Event::DeadLettersPushed { moved: vec![id("1")], failed: Vec::new(), retry_ms: 0 });
    assert_eq!(world.dispatcher.dead_letter_bytes(), 0);
}

#[test]
fn immediate_mode_withdraws_its_reservations_in_all_partitions() {
    let mut world = World::with(&[2, 2], 1, |ownership| ownership.policy.ack_mode = AckMode::Immediate);
    assert_eq!(world.pop("a", 1).names(), ["1"]);
    assert_eq!(world.committed, set(&["1", "1:1", "2"]));
    let reserved = BTreeMap::from([(partition(0), MessageId(2)), (partition(1), MessageId(1))]);
    assert_eq!(world.dispatcher.first_reserved(), reserved);
    world.step(Event::Release);
    assert_eq!(world.committed, set(&["1"]));
    world.take_over();
    assert_eq!(world.pop("a", 9).names(), ["2", "1:1", "1:2"]);
}

#[test]
fn replayed_copy_waits_for_the_original_in_its_own_partition() {
    let mut world = World::with(&[3, 3], 1, |ownership| {
        ownership.further_partitions[0].skip_rules.replayed = MessageId(1)..MessageId(4);
    });
    world.message = |packed| {
        let copy = Redrive { original_id: MessageId(1), previous_id: MessageId(1), ..redriven_to("c") };
        Message(packed.0, None, (unpack(packed).id == MessageId(3)).then_some(copy), false, None)
    };
    let popped = world.pop("a", 9);
    assert_eq!(popped.names(), ["1", "1:1", "2", "1:2", "3"], "partition 0 is not replayed");
    assert_eq!((world.ack(&popped.tokens()[..1]), &world.committed), (Ok(()), &set(&["1"])));
    assert_eq!(world.ack(&popped.tokens()[1..2]), Ok(()));
    assert_eq!(world.committed, set(&["1", "1:1", "1:3"]));
}

#[test]
fn backlog_that_no_client_has_requested_is_a_stall() {
    let world = World::new(&[0, 5], 1);
    let diagnosis = world.dispatcher.diagnose(STALL_AFTER_MS, id("1:5"));
    assert_eq!((diagnosis.oldest, diagnosis.stall), (id("1:1"), Some(Stall::NoConsumer)));
    assert_eq!(world.dispatcher.diagnose(STALL_AFTER_MS, id("1:0")).stall, None);
}

#[test]
fn finished_segments_are_dropped_around_a_stuck_message() {
    let mut world = World::new(&[12_000, 12_000], 1);
    let (stuck, finished) = (world.pop("slow", 1), world.pop("a", 1));
    let mut tokens = finished.tokens();
    while !tokens.is_empty() {
        assert_eq!(world.ack(&tokens), Ok(()));
        tokens = world.pop("a", 400).tokens();
    }
    assert!(
        world.segments() as u64 <= SEGMENTS_KEPT as u64 + READ_AHEAD_MESSAGES_MAX,
        "{}",
        world.segments()
    );
    assert_eq!(world.positions(), [0, 12_000]);
    assert_eq!(world.ack(&[finished.tokens(), stuck.tokens()].concat()), Ok(()), "a repeated ack succeeds");
    assert_eq!(world.committed.len(), 24_000);
}

#[test]
fn skipped_messages_wait_for_a_commit_at_the_limit_on_segments() {
    let length = SEGMENTS_MAX * 6 / 10;
    let mut world = World::new(&[length, length], 1);
    world.message = |packed| Message(packed.0, None, None, true, None);
    assert!(world.pop("a", 1).deliveries.is_empty());
    assert!(world.has_new() && world.segments() as u64 <= SEGMENTS_MAX + SEGMENTS_MAX / 10);
    world.advance(1_000);
    assert_eq!((world.committed.len(), world.committed.range_count()), (2 * length, 2));
}

#[derive(Clone, Debug)]
enum Action {
    Push(usize, u64),
    /// Removes the oldest messages of a partition, and tells the dispatcher if the flag is set.
    Trim(usize, u64, bool),
    AddPartition(u64),
    Pop(u64),
    /// Acknowledges one of the tokens that any dispatcher has issued. Waits for the commit if the flag is set.
    Ack(usize, bool),
    Nack(usize),
    Advance(u64),
    Evict,
    TakeOver,
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        4 => (0..8_usize, 1..6_u64).prop_map(|(index, count)| Action::Push(index, count)),
        2 => (0..8_usize, 1..6_u64, any::<bool>()).prop_map(|(index, count, tells)| Action::Trim(index, count, tells)),
        1 => (0..4_u64).prop_map(Action::AddPartition),
        5 => (1..6_u64).prop_map(Action::Pop),
        8 => (0..64_usize, any::<bool>()).prop_map(|(index, waits)| Action::Ack(index, waits)),
        2 => (0..64_usize).prop_map(Action::Nack),
        2 => prop::sample::select(vec![200, 31_000]).prop_map(Action::Advance),
        1 => Just(Action::Evict),
        2 => Just(Action::TakeOver),
    ]
}

/// The clients of a random schedule.
#[derive(Default)]
struct Clients {
    tokens: Vec<Token>,
    /// The packed IDs whose tokens they have sent in an ack.
    settled: IntervalSet,
    /// By partition, the last message that the current dispatcher has delivered for the first time.
    newest: BTreeMap<Partition, MessageId>,
}

impl Clients {
    fn pop(&mut self, world: &mut World, messages_max: u64) -> Vec<Token> {
        let popped = world.pop("a", messages_max);
        for ((packed, attempt), delivery) in ids(&popped.deliveries).into_iter().zip(&popped.deliveries) {
            // A message that has kept failing under earlier dispatchers takes turns with the others.
            if attempt > 1 || delivery.attempt > IN_ORDER_ATTEMPTS_MAX {
                continue;
            }
            let PartitionedId { partition, id } = unpack(MessageId(packed));
            assert!(self.newest.insert(partition, id) < Some(id), "{partition}:{id} is out of order");
        }
        for range in popped.expired_ranges() {
            let PartitionedId { partition, id: end } = unpack(range.end);
            assert!(end.0 <= world.logs[partition.index()].start, "{range:?} has not expired");
        }
        self.tokens.extend(popped.tokens());
        popped.tokens()
    }

    fn ack(&mut self, world: &mut World, token: Token, waits: bool) {
        let packed = match token {
            Token::Delivery(token) => token.ids(),
            Token::ExpiredRange(token) => token.range(),
        };
        self.settled.insert(MessageId::raw_range(&packed));
        if waits {
            // The token may have expired.
            let _ = world.ack(&[token]);
        } else {
            world.step(Event::AckUnconfirmed { tokens: vec![token] });
        }
    }

    /// Returns one of the newest tokens.
    fn token(&self, index: usize) -> Option<Token> {
        self.tokens.iter().rev().cycle().nth(index).copied()
    }

    fn perform(&mut self, world: &mut World, action: &Action) {
        let count = world.logs.len();
        match *action {
            Action::Push(index, added) => world.logs[index % count].end += added,
            Action::Trim(index, removed, tells) => {
                let log = &mut world.logs[index % count];
                log.start = log.end.min(log.start + removed);
                let earliest = pack(partition(index % count), MessageId(log.start));
                world.step(if tells { Event::Trimmed { earliest } } else { Event::Time });
            }
            Action::AddPartition(length) => world.add_partition(length),
            Action::Pop(messages_max) => drop(self.pop(world, messages_max)),
            Action::Ack(index, waits) => {
                self.token(index).into_iter().for_each(|token| self.ack(world, token, waits))
            }
            Action::Nack(index) => {
                let tokens = Vec::from_iter(self.token(index).map(|token| Nack::new(token, None)));
                world.step(Event::Nack { ack: 0, tokens, commit_by_ms: None });
            }
            Action::Advance(ms) => world.advance(ms),
            Action::Evict => world.dispatcher.evict(),
            Action::TakeOver => {
                world.take_over();
                self.newest.clear();
            }
        }
        let is_settled = world.committed.iter().all(|packed| self.settled.contains_range(packed));
        assert!(is_settled, "I5: {:?} is committed, and only {:?} settled", world.committed, self.settled);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, ..ProptestConfig::default() })]

    #[test]
    fn every_message_is_delivered_in_order_or_reported_as_expired(
        turn in 1..4_u64,
        actions in prop::collection::vec(action(), 1..80),
    ) {
        let (mut world, mut clients) = (World::new(&[3, 0], turn), Clients::default());
        for action in &actions {
            clients.perform(&mut world, action);
        }
        world.advance(31_000);
        loop {
            let tokens = clients.pop(&mut world, 9);
            if tokens.is_empty() {
                break;
            }
            tokens.into_iter().for_each(|token| clients.ack(&mut world, token, true));
        }
        clients.perform(&mut world, &Action::Advance(200));
        let lengths = Vec::from_iter(world.logs.iter().map(|log| log.end - 1));
        prop_assert_eq!(world.committed.len(), lengths.iter().sum::<u64>());
        prop_assert_eq!(world.positions(), lengths);
    }
}

#[test]
fn pop_leaves_the_partitions_that_it_excludes_to_other_clients() {
    fn pop_from(world: &mut World, partitions: &[u32], messages_max: u64) -> Vec<String> {
        world.calls += 1;
        let pop = plain_pop(world.calls, named("selective"), messages_max, world.now_ms);
        world.step(Event::Pop(Pop { partitions: partitions.to_vec(), ..pop }));
        world.response().expect("the Pop is answered at once").names()
    }
    let unordered = |ownership: &mut Ownership| ownership.policy.key_delivery = KeyDelivery::Unordered;
    let mut world = World::with(&[3, 2, 5_000], 2, unordered);
    assert_eq!(pop_from(&mut world, &[1], 9), ["1:1", "1:2"]);
    assert!(pop_from(&mut world, &[1, 7], 9).is_empty());
    world.logs[1].end += 1;
    world.step(Event::Time);
    assert_eq!(pop_from(&mut world, &[1], 1), ["1:3"]);
    assert_eq!(world.pop("other", 3).names(), ["1", "2", "2:1"]);
    assert_eq!(pop_from(&mut world, &[0, 1], 9), ["3"]);
    assert_eq!(pop_from(&mut world, &[0, 1, 2], 1), ["2:2"]);
}

#[test]
fn partitions_without_messages_have_no_state() {
    // The debug form shows all state, including that on the heap.
    let size = |partitions: usize| {
        let mut lengths = vec![0; partitions];
        lengths[3] = 2;
        let mut world = World::new(&lengths, 1);
        let popped = world.pop("a", 9);
        assert_eq!(popped.names(), ["3:1", "3:2"]);
        assert_eq!(world.ack(&popped.tokens()), Ok(()));
        world.take_over();
        format!("{:?}", world.dispatcher).len()
    };
    assert!(size(1_000) < size(10) + 10, "{} against {}", size(1_000), size(10));
}
