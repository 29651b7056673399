//! `make mutants`: runs each mutant with one seed after another until a check catches it, and writes a table
//! of the results. A seed counts only if the correct build passes it.
//!
//! Runs are expensive, so the seed from the previous table comes first, then the seeds whose plan has the
//! fault that exposes the mutant, and then the rest.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use trunkline_simulation::early_commits::{self, Script};
use trunkline_simulation::faults::{Case, FaultKind};
use trunkline_simulation::overload::{self, Bottleneck};
use trunkline_simulation::plan::{LastingFailure, Plan, Profile};
use trunkline_simulation::services::{NoHooks, PortHooks};
use trunkline_simulation::stranded_writes::{self, Stranded};
use trunkline_simulation::{
    Simulation, World, bit_rot, buffering_clients, check, cut_off, lost_payload, paused_gateway,
    replaced_dispatcher, revoked_credentials, revoked_owner, run, slow_clients, upgrade, webhooks,
    wrong_clocks,
};
use trunkline_testkit::{Mutant, MutantHooks};

/// Each mutant must be caught by one of the seeds from 1 to this.
const SEEDS_MAX: u64 = 200;
/// The table shows this much of the first finding.
const FINDING_CHARACTERS_MAX: usize = 160;

const USAGE: &str =
    "mutants [--seeds N] [--threads N] [--table FILE] [--only WORDS] | mutants --only WORDS --seed N";
const HEADER: &str = "# Mutants\n\n\
    A mutant is a build with one deliberate bug (`crates/testkit/src/mutants.rs`), which the [simulator](testing.md#the-simulator)\n\
    must detect. `make mutants` generates this table. Each row has a seed that exposes the bug, and the checks that fail with it.\n\
    The correct build passes that seed.\n\n\
    | mutant | caught by | seed | first violation |\n|---|---|---|---|\n";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Some(campaign) = Campaign::parse(&arguments) else {
        eprintln!("{USAGE}");
        return ExitCode::FAILURE;
    };
    if let Some(seed) = campaign.replay {
        campaign.mutants.iter().for_each(|mutant| replay(*mutant, seed));
        return ExitCode::SUCCESS;
    }
    // A mutant may panic. `findings` reports that.
    std::panic::set_hook(Box::new(|_| {}));
    if campaign.run() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scenario {
    Faults(Profile),
    SlowClients,
    ReplacedDispatcher,
    BitRot,
    BufferingClients,
    CutOff,
    EarlyCommits(Script),
    LostPayload,
    Overload(overload::Script),
    PausedGateway,
    RevokedCredentials,
    RevokedOwner,
    StrandedWrites(Stranded),
    Upgrade,
    Webhooks,
    WrongClocks,
}

impl Scenario {
    fn of(mutant: Mutant) -> Self {
        let case = |case| Self::Faults(Profile::Case(case));
        match mutant {
            Mutant::UnreadResponsesUncounted => Self::SlowClients,
            Mutant::FailedCommitOpensWindow => Self::ReplacedDispatcher,
            Mutant::TakeoverKeepsOnlyPosition
            | Mutant::RetryDelayNotCommitted
            | Mutant::RetryDelayRestarts
            | Mutant::ProcessingTimeUnlimited
            | Mutant::RenewalIgnored
            | Mutant::RedriveReachesEveryone
            | Mutant::RedriveSkippedByRecipient
            | Mutant::FilterLostAtTakeover
            | Mutant::TtlByOneVotersClock
            | Mutant::TakenNameAccepted
            | Mutant::LeasesEndWithStream
            | Mutant::OutstandingLimitIgnored
            | Mutant::KeyDeliveryIgnored
            | Mutant::RestoreIgnoresOriginalIds
            | Mutant::RestoreLosesCommitTimes
            | Mutant::RestoreLosesProducers
            | Mutant::BackupEndsBeforeDeadLetters
            | Mutant::BackupKeepsOnlyPosition
            | Mutant::ReleaseTimeUnchecked
            | Mutant::StaleRoundAccepted
            | Mutant::AddedPartitionStartsLate
            | Mutant::CommitInFirstPartition
            | Mutant::SeekInFirstPartition
            | Mutant::RetryPartitionedAnew
            | Mutant::OnlyFirstPartitionDeleted
            | Mutant::EndUnconfirmed
            | Mutant::KafkaRetriesStored
            | Mutant::LaterBatchOvertakes
            | Mutant::GenerationUnchecked
            | Mutant::ConfirmedCommitDropped
            | Mutant::OffsetsReadUnconfirmed
            | Mutant::CompactionOnlyTrims
            | Mutant::KeptMessageOmitted
            | Mutant::TombstonesRemovedAtOnce
            | Mutant::KeyIndexStale
            | Mutant::WaitingMessagesTrimmed => Self::Faults(Profile::Mixed),
            Mutant::LocalVoterHidesPartition | Mutant::ElectionTakenForPartition => Self::CutOff,
            Mutant::RevokedCredentialsReadOnce | Mutant::PrunedCredentialsAccepted => {
                Self::RevokedCredentials
            }
            Mutant::DeadLettersAuthorizedOnce => Self::RevokedOwner,
            Mutant::WebhookAuthorizedOnce => Self::Webhooks,
            Mutant::VoterTrustsOwnClock
            | Mutant::TimeReportHasNoAge
            | Mutant::SeekStartsEarly
            | Mutant::SeekTrustsLaggingStore => Self::WrongClocks,
            Mutant::StrandedWriteOrdered => Self::StrandedWrites(Stranded::InStore),
            Mutant::WriteInTransitAccepted => Self::StrandedWrites(Stranded::InTransit),
            Mutant::CommitEpochIgnored => Self::PausedGateway,
            Mutant::EmptyLogsUnreported => Self::LostPayload,
            Mutant::ScrubEndsEarly => Self::BitRot,
            Mutant::VersionActiveBeforeSaved | Mutant::OldPopServerServed => Self::Upgrade,
            Mutant::KeyBatchesOverlap | Mutant::AckOrderIgnored | Mutant::ReceiptsIgnored => {
                Self::BufferingClients
            }
            Mutant::NewVotersGetSomeGroups => case(Case::VotersGrowAndShrink),
            Mutant::GainedBucketHasNoIndex
            | Mutant::LeaverLogsStayOpen
            | Mutant::LeaverRetiredAsReplaced
            | Mutant::DroppedIndexKept
            | Mutant::SpaceNotReclaimed
            | Mutant::BucketTableIgnored => case(Case::RegainBuckets),
            Mutant::LeaverIsNoSource | Mutant::LeaverDrainedAtOnce | Mutant::StreamSurvivesSwitch => {
                case(Case::RecordsOnlyOnLeavers)
            }
            Mutant::LearnerCountsForLocal => case(Case::LearnerIsOnlyFollower),
            Mutant::LeaverAcceptsPushes => case(Case::PushServerMissesSwitch),
            Mutant::LostDatacenterKnownByPosition
            | Mutant::TwoDatacentersNeedOne
            | Mutant::TimeNeedsThreeDatacenters => case(Case::RemoveDatacenters),
            Mutant::EverywhereOmitsAddedDatacenter => case(Case::GrowFromOneProcess),
            _ => Self::overload_script(mutant)
                .map(Self::Overload)
                .or(Self::early_commit_script(mutant).map(Self::EarlyCommits))
                .unwrap_or(Self::Faults(Profile::Basic)),
        }
    }

    fn overload_script(mutant: Mutant) -> Option<overload::Script> {
        use overload::Script::{Backlog, Cut, Excess};
        match mutant {
            Mutant::PushesNeverThrottled | Mutant::LateHeartbeatsIgnored => Some(Excess(Bottleneck::Cpu, 10)),
            Mutant::DiskPressureIgnored => Some(Excess(Bottleneck::Disk, 3)),
            Mutant::WanPressureIgnored | Mutant::SlowReplicationRewound => Some(Excess(Bottleneck::Wan, 3)),
            Mutant::SlowReadsRepeated => Some(Backlog),
            Mutant::CutReportedAsPressure => Some(Cut(Bottleneck::Cpu, 4)),
            _ => None,
        }
    }

    fn early_commit_script(mutant: Mutant) -> Option<Script> {
        match mutant {
            Mutant::CommitsBeforeLeaderSyncs => Some(Script::SlowLeaderDisk),
            Mutant::CommitsBeforeOwnSync | Mutant::IgnoresProposalContent => Some(Script::SlowFollowerDisk),
            Mutant::CommitsEarlierTerm => Some(Script::EarlierTerm),
            Mutant::CommitsDuringMembershipChange => Some(Script::MembershipChange),
            Mutant::CommitsWithoutMajority => Some(Script::FiveVoters),
            Mutant::LearnerCommits => Some(Script::Learner),
            Mutant::ReadIgnoresNotices => Some(Script::LaggingReader),
            Mutant::ConfusesProposals => Some(Script::EqualProposals),
            _ => None,
        }
    }

    async fn run(self, world: World, hooks: Arc<dyn PortHooks>) -> Vec<String> {
        match self {
            Self::Faults(profile) => Box::pin(run::explore_with(world, profile, hooks)).await.failures,
            Self::SlowClients => Box::pin(slow_clients::explore_with(world, hooks)).await,
            Self::ReplacedDispatcher => Box::pin(replaced_dispatcher::explore_with(world, hooks)).await,
            Self::CutOff => Box::pin(cut_off::explore_with(world, hooks)).await,
            Self::EarlyCommits(script) => Box::pin(early_commits::explore_with(world, script, hooks)).await,
            Self::RevokedCredentials => Box::pin(revoked_credentials::explore_with(world, hooks)).await,
            Self::RevokedOwner => Box::pin(revoked_owner::explore_with(world, hooks)).await,
            Self::Webhooks => Box::pin(webhooks::explore_with(world, hooks)).await,
            Self::WrongClocks => Box::pin(wrong_clocks::explore_with(world, hooks)).await,
            Self::BufferingClients => Box::pin(buffering_clients::explore_with(world, hooks)).await,
            Self::StrandedWrites(place) => Box::pin(stranded_writes::explore_with(world, place, hooks)).await,
            Self::PausedGateway => Box::pin(paused_gateway::explore_with(world, hooks)).await,
            Self::Upgrade => Box::pin(upgrade::explore_with(world, hooks)).await,
            Self::LostPayload => Box::pin(lost_payload::explore_with(world, hooks)).await,
            Self::Overload(script) => Box::pin(overload::explore_with(world, script, hooks)).await,
            Self::BitRot => Box::pin(bit_rot::explore_with(world, hooks)).await,
        }
    }

    /// Returns everything that went wrong in a run, including a panic.
    fn findings(self, seed: u64, hooks: Arc<dyn PortHooks>) -> Vec<String> {
        let run = || Simulation::new(seed).quietly().run(|world| self.run(world, hooks)).1;
        catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
            vec![format!("panic: {}", panic.downcast_ref::<String>().map_or("no message", String::as_str))]
        })
    }
}

/// Returns whether `plan` has the conditions in which `mutant` usually shows.
fn is_promising(mutant: Mutant, plan: &Plan) -> bool {
    let has = |kind| plan.kinds.contains(&kind);
    match mutant {
        Mutant::OneFixedRouteForReports => plan.lasting_failure == LastingFailure::Bridge,
        Mutant::UnreachableStoreCountsAsDurable => {
            has(FaultKind::Outage) || has(FaultKind::OutageTwice) || has(FaultKind::OutageInCatchUp)
        }
        Mutant::EventsDroppedTooEarly => plan.lasting_failure == LastingFailure::Datacenter,
        Mutant::AgeByTheLeadersClock | Mutant::AgeByTheAgreedClock | Mutant::CommitTimeNeverGoesBack => {
            has(FaultKind::ClockJump)
        }
        Mutant::DiskFullReportedAsNotStored => has(FaultKind::DiskFull),
        Mutant::DestroyedDiskBelieved => has(FaultKind::OnlyRemoteReplicaLost),
        Mutant::OldLogContinued => has(FaultKind::DirectoryRestored),
        Mutant::IndexCopiedFromTheStart => plan.small_limits && has(FaultKind::Outage),
        Mutant::PeerProgressIgnored => has(FaultKind::VoterRestored),
        Mutant::TtlByOneVotersClock => {
            plan.skewed_clocks && plan.resizing.is_none() && !has(FaultKind::ClockJump)
        }
        Mutant::RetryDelayRestarts => {
            let excuses =
                [FaultKind::ClockJump, FaultKind::Outage, FaultKind::OutageTwice, FaultKind::OutageInCatchUp];
            plan.resizing.is_none() && !excuses.into_iter().any(has)
        }
        Mutant::RenewalIgnored => {
            let spares_subscriptions = |kind: &FaultKind| {
                use FaultKind::{ClockJump, DiskFull, RelaySwitch, StoreAway, VoterAway};
                [ClockJump, DiskFull, RelaySwitch, StoreAway, VoterAway].contains(kind)
            };
            plan.kinds.iter().all(spares_subscriptions)
        }
        _ => true,
    }
}

#[derive(Default)]
struct Campaign {
    mutants: Vec<Mutant>,
    seeds: u64,
    threads: usize,
    table: Option<String>,
    /// A single seed to replay with its full history.
    replay: Option<u64>,
    /// The rows of the table. A mutant keeps its previous row until it has run.
    rows: Mutex<BTreeMap<Mutant, String>>,
    /// Whether the correct build passes a seed. Many mutants are caught by the same seeds.
    passes: Mutex<BTreeMap<(Scenario, u64), bool>>,
    has_failed: AtomicBool,
}

impl Campaign {
    fn parse(arguments: &[String]) -> Option<Self> {
        let threads = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let mut campaign =
            Self { mutants: Mutant::ALL.to_vec(), seeds: SEEDS_MAX, threads, ..Self::default() };
        for pair in arguments.chunks(2) {
            let [name, value] = pair else { return None };
            match name.as_str() {
                "--seeds" => campaign.seeds = value.parse().ok()?,
                "--seed" => campaign.replay = Some(value.parse().ok()?),
                "--threads" => campaign.threads = value.parse().ok()?,
                "--table" => campaign.table = Some(value.clone()),
                "--only" => campaign.mutants.retain(|mutant| mutant.name().contains(value.as_str())),
                _ => return None,
            }
        }
        let previous = campaign.table.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let previous = previous.unwrap_or_default();
        let row_of = |mutant| {
            let row = previous.lines().find(|line| line.starts_with(&format!("| {mutant} |")))?;
            Some((mutant, row.to_owned()))
        };
        campaign.rows = Mutex::new(Mutant::ALL.into_iter().filter_map(row_of).collect());
        (!campaign.mutants.is_empty()).then_some(campaign)
    }

    /// Returns whether every mutant was caught and the correct build passed every seed that it ran.
    fn run(&self) -> bool {
        let next = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..self.threads.max(1) {
                scope.spawn(|| {
                    while let Some(&mutant) = self.mutants.get(next.fetch_add(1, Ordering::Relaxed)) {
                        let row = self.find_catching_seed(mutant).unwrap_or_else(|| {
                            self.fail(&format!("{mutant}: not caught"));
                            format!("| {mutant} | **not caught** | – | |")
                        });
                        self.save(mutant, row);
                    }
                });
            }
        });
        !self.has_failed.load(Ordering::Relaxed)
    }

    fn fail(&self, problem: &str) {
        eprintln!("{problem}");
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// Writes the table after each mutant, so that an interrupted run keeps the seeds that it has found.
    fn save(&self, mutant: Mutant, row: String) {
        print(&row);
        let mut rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner);
        rows.insert(mutant, row);
        let table = rows.values().fold(HEADER.to_owned(), |table, row| table + row + "\n");
        if let Some(file) = &self.table
            && let Err(error) = std::fs::write(file, table)
        {
            self.fail(&format!("{file}: {error}"));
        }
    }

    /// Returns the row of `mutant`, or `None` if no seed catches it.
    fn find_catching_seed(&self, mutant: Mutant) -> Option<String> {
        let previous = self.rows.lock().unwrap_or_else(PoisonError::into_inner).get(&mutant).cloned();
        let recorded: Option<u64> = previous.and_then(|row| row.split('|').nth(3)?.trim().parse().ok());
        let (scenario, mut seeds) = (Scenario::of(mutant), Vec::from_iter(1..=self.seeds));
        seeds.sort_by_cached_key(|&seed| {
            let plan = Plan::of_seed(
                seed,
                if let Scenario::Faults(profile) = scenario { profile } else { Profile::Basic },
            );
            // More voters make a run several times slower.
            (Some(seed) != recorded, !is_promising(mutant, &plan), plan.topology.voters)
        });
        seeds.into_iter().find_map(|seed| {
            let findings = scenario.findings(seed, Arc::new(MutantHooks::new(mutant)));
            // A panic or a logged error does not prove that a check works.
            let (violations, others): (Vec<_>, Vec<_>) =
                findings.into_iter().partition(|finding| check::is_violation(finding));
            if violations.is_empty() {
                eprintln!(
                    "{mutant}: seed {seed} fails no check. {}",
                    others.first().map_or("", String::as_str)
                );
            }
            (!violations.is_empty() && self.correct_build_passes(scenario, seed))
                .then(|| row(mutant, seed, &violations))
        })
    }

    fn correct_build_passes(&self, scenario: Scenario, seed: u64) -> bool {
        let passes = || self.passes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(cached) = passes().get(&(scenario, seed)) {
            return *cached;
        }
        let findings = scenario.findings(seed, Arc::new(NoHooks));
        if let Some(first) = findings.first() {
            self.fail(&format!("the correct build fails seed {seed}: {first}"));
        }
        passes().insert((scenario, seed), findings.is_empty());
        findings.is_empty()
    }
}

/// Prints the whole history of one run.
fn replay(mutant: Mutant, seed: u64) {
    let hooks = Arc::new(MutantHooks::new(mutant));
    let (history, findings) =
        Simulation::new(seed).with_full_history().run(|world| Scenario::of(mutant).run(world, hooks));
    history.for_each(print);
    findings.iter().for_each(|finding| print(&format!("FAILED  {finding}")));
}

fn row(mutant: Mutant, seed: u64, violations: &[String]) -> String {
    let mut checks: Vec<&str> =
        violations.iter().filter_map(|violation| violation.split(' ').next()).collect();
    checks.dedup();
    let first: String = violations[0].replace('|', "/").chars().take(FINDING_CHARACTERS_MAX).collect();
    format!("| {mutant} | {} | {seed} | {} |", checks.join(", "), first.lines().next().unwrap_or_default())
}

/// Unlike `println!`, this does not panic on a closed pipe.
fn print(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
