//! `make mutants`: runs each mutant with one seed after another until a check catches it, and writes a table
//! of the results. A seed counts only if the correct build passes it.
//!
//! Runs are expensive, so the seed from the previous table comes first, then the seeds whose plan has the
//! fault that exposes the mutant, and then the rest.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use trunkline_simulation::faults::{Case, FaultKind};
use trunkline_simulation::mutants::{Mutant, MutantHooks};
use trunkline_simulation::plan::{LastingFailure, Plan, Profile};
use trunkline_simulation::scenarios::early_commits::Script;
use trunkline_simulation::scenarios::overload::{self, Bottleneck};
use trunkline_simulation::scenarios::stranded_writes::Stranded;
use trunkline_simulation::scenarios::{Scenario, failed_writes, resending, transactions};
use trunkline_simulation::services::{NoHooks, PortHooks};
use trunkline_simulation::{Simulation, check};
use trunkline_types::MutexExt as _;

use crate::campaign::{Options, catch_panic, print};

/// Each mutant must be caught by one of the seeds from 1 to this.
const SEEDS_MAX: u64 = 200;
/// The table shows this much of the first finding.
const FINDING_CHARACTERS_MAX: usize = 160;

const HEADER: &str = "# Mutants\n\n\
    A mutant is a build with one deliberate bug (`tests/simulation/src/mutants.rs`), which the [simulator](../../docs/internals/testing.md#the-simulator)\n\
    must detect. `make mutants` generates this table. Each row has a seed that exposes the bug, and the checks that fail with it.\n\
    The correct build passes that seed.\n\n\
    | mutant | caught by | seed | first violation |\n|---|---|---|---|\n";

/// Returns whether every mutant was caught and the correct build passed every seed that it ran.
pub(crate) fn run(options: &Options) -> bool {
    if let Some(seed) = options.replay {
        options.mutants.iter().for_each(|mutant| replay(*mutant, seed));
        return true;
    }
    // A mutant may panic. `findings` reports that.
    std::panic::set_hook(Box::new(|_| {}));
    let (seeds, table) = (options.seeds.unwrap_or(SEEDS_MAX), options.table.clone());
    let previous = table.as_ref().and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    let row_of = |mutant| {
        let row = previous.lines().find(|line| line.starts_with(&format!("| {mutant} |")))?;
        Some((mutant, row.to_owned()))
    };
    let rows = Mutex::new(Mutant::ALL.into_iter().filter_map(row_of).collect());
    let campaign = Campaign { seeds, table, rows, ..Campaign::default() };
    options.in_parallel(&options.mutants, |mutant| {
        let row = campaign.find_catching_seed(mutant).unwrap_or_else(|| {
            campaign.fail(&format!("{mutant}: not caught"));
            format!("| {mutant} | **not caught** | – | |")
        });
        campaign.save(mutant, row);
    });
    !campaign.has_failed.into_inner()
}

/// Returns the scenario that must catch `mutant`.
#[expect(clippy::too_many_lines, reason = "a table")]
fn scenario_of(mutant: Mutant) -> Scenario {
    let case = |case| Scenario::Faults(Profile::Case(case));
    match mutant {
        Mutant::UnreadResponsesUncounted => Scenario::SlowClients,
        Mutant::FailedCommitOpensWindow => Scenario::ReplacedDispatcher,
        Mutant::WorkersShareImplicitAcks | Mutant::CancelledPopAcknowledged => Scenario::ImplicitAcks,
        Mutant::CutOffDispatcherDelivers
        | Mutant::FencingTokenIgnored
        | Mutant::ExactlyOnceUnconfirmed
        | Mutant::TakeoverForgetsLeases
        | Mutant::TakeoverForgetsDecisions => Scenario::ConfirmedAcks,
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
        | Mutant::CommitMissesRecords
        | Mutant::CommitMissesOffsets
        | Mutant::WaitingMessagesTrimmed => Scenario::Faults(Profile::Mixed),
        Mutant::LocalVoterHidesCut | Mutant::ElectionTakenForCut => Scenario::CutOff,
        Mutant::RevokedCredentialsReadOnce | Mutant::PrunedCredentialsAccepted => {
            Scenario::RevokedCredentials
        }
        Mutant::DeadLettersAuthorizedOnce => Scenario::RevokedOwner,
        Mutant::WebhookAuthorizedOnce => Scenario::Webhooks,
        Mutant::VoterTrustsOwnClock
        | Mutant::TimeReportHasNoAge
        | Mutant::SeekStartsEarly
        | Mutant::SeekTrustsLaggingStore => Scenario::WrongClocks,
        Mutant::StrandedWriteOrdered => Scenario::StrandedWrites(Stranded::InStore),
        Mutant::WriteInTransitAccepted => Scenario::StrandedWrites(Stranded::InTransit),
        Mutant::FailedLocalWriteServed => Scenario::FailedWrites(failed_writes::Fault::CrashedStore),
        Mutant::SurveyIgnored => Scenario::ThirdReplica,
        Mutant::FailedWriteOrdered => Scenario::FailedWrites(failed_writes::Fault::Cut),
        Mutant::CopyReleasedEarly => Scenario::Resending(resending::Outage::Destroyed),
        Mutant::CommitEpochIgnored => Scenario::PausedGateway,
        Mutant::PartitionReleasedUnconfirmed | Mutant::LateHeartbeatReleases => Scenario::ConsumerProtocol,
        Mutant::RejectedRecordDiscarded => Scenario::ShareGroup,
        Mutant::EmptyLogsUnreported => Scenario::LostPayload,
        Mutant::CommitBeforeEveryLocation
        | Mutant::ObjectsOfUnknownTopicDeleted
        | Mutant::UncommittedObjectDeleted
        | Mutant::PartlyTrimmedObjectDeleted
        | Mutant::ReplacingObjectDeleted => Scenario::Archive,
        Mutant::ScrubEndsEarly => Scenario::BitRot,
        Mutant::VersionActiveBeforeSaved | Mutant::OldPopServerServed => Scenario::Upgrade,
        Mutant::RecoveryReusesIds | Mutant::RecoveryReusesFencingTokens => {
            Scenario::Recovery { datacenters: 3 }
        }
        Mutant::KeyBatchesOverlap | Mutant::AckOrderIgnored | Mutant::ReceiptsIgnored => {
            Scenario::BufferingClients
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
        _ => scripted_scenario(mutant).unwrap_or(Scenario::Faults(Profile::Basic)),
    }
}

fn scripted_scenario(mutant: Mutant) -> Option<Scenario> {
    overload_script(mutant)
        .map(Scenario::Overload)
        .or(early_commit_script(mutant).map(Scenario::EarlyCommits))
        .or(transaction_script(mutant).map(Scenario::Transactions))
}

fn transaction_script(mutant: Mutant) -> Option<transactions::Script> {
    use transactions::Script::{
        Backups, Compaction, Fencing, LateRequests, Resizing, StrandedRecord, Trims, Ttl,
    };
    match mutant {
        Mutant::StrandedRecordJoins | Mutant::AbortKeepsSequences => Some(StrandedRecord),
        Mutant::LateEndStampedAgain => Some(LateRequests),
        Mutant::ProducerEpochIgnored | Mutant::AbortOnlyConfirmed => Some(Fencing),
        Mutant::TtlRunsWhileHeld | Mutant::CopyLacksHolds | Mutant::TtlTearsTransaction => Some(Ttl),
        Mutant::BackupTearsTransaction | Mutant::BackupMissesCommit | Mutant::AbortedRecordsAreBacklog => {
            Some(Backups)
        }
        Mutant::OpenRecordsRead => Some(Trims),
        Mutant::AbortedRecordsRead => Some(Compaction),
        Mutant::CopyLacksOpenTransactions | Mutant::CopyLacksAborts => Some(Resizing),
        _ => None,
    }
}

fn overload_script(mutant: Mutant) -> Option<overload::Script> {
    use overload::Script::{Backlog, Cut, Excess, SlowStore};
    match mutant {
        Mutant::PushesNeverThrottled | Mutant::LateHeartbeatsIgnored => Some(Excess(Bottleneck::Cpu, 10)),
        Mutant::DiskPressureIgnored => Some(Excess(Bottleneck::Disk, 3)),
        Mutant::WanPressureIgnored | Mutant::SlowReplicationRewound => Some(Excess(Bottleneck::Wan, 3)),
        Mutant::SlowReadsRepeated => Some(Backlog),
        Mutant::SlowStoreKept => Some(SlowStore),
        Mutant::CutReportedAsPressure => Some(Cut(Bottleneck::Cpu, 4)),
        _ => None,
    }
}

fn early_commit_script(mutant: Mutant) -> Option<Script> {
    match mutant {
        Mutant::CommitsBeforeLeaderSyncs => Some(Script::SlowLeaderDisk),
        Mutant::CommitsBeforeOwnSync | Mutant::IgnoresProposalContent => Some(Script::SlowFollowerDisk),
        Mutant::CommitsEarlierTerm => Some(Script::EarlierTerm),
        Mutant::AnnouncesUnsyncedFollower | Mutant::ReportsBeforeOwnSync => Some(Script::SlowDisksAmongNine),
        Mutant::CountsCopyAfterLaterVote => Some(Script::LaterVote),
        Mutant::CommitsDuringMembershipChange => Some(Script::MembershipChange),
        Mutant::CommitsWithoutMajority => Some(Script::FiveVoters),
        Mutant::LearnerCommits => Some(Script::Learner),
        Mutant::ReadIgnoresNotices => Some(Script::LaggingReader),
        Mutant::ConfusesProposals => Some(Script::EqualProposals),
        _ => None,
    }
}

/// Returns everything that went wrong in a run, including a panic.
fn findings(scenario: Scenario, seed: u64, hooks: Arc<dyn PortHooks>) -> Vec<String> {
    let run = || Simulation::new(seed).quietly().run(|world| scenario.run(world, hooks)).1;
    catch_panic(run).unwrap_or_else(|panic| vec![panic])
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
    seeds: u64,
    table: Option<String>,
    /// The rows of the table. A mutant keeps its previous row until it has run.
    rows: Mutex<BTreeMap<Mutant, String>>,
    /// Whether the correct build passes a seed. Many mutants are caught by the same seeds.
    passes: Mutex<BTreeMap<(Scenario, u64), bool>>,
    has_failed: AtomicBool,
}

impl Campaign {
    fn fail(&self, problem: &str) {
        eprintln!("{problem}");
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// Writes the table after each mutant, so that an interrupted run keeps the seeds that it has found.
    fn save(&self, mutant: Mutant, row: String) {
        print(&row);
        let mut rows = self.rows.locked();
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
        let previous = self.rows.locked().get(&mutant).cloned();
        let recorded: Option<u64> = previous.and_then(|row| row.split('|').nth(3)?.trim().parse().ok());
        let (scenario, mut seeds) = (scenario_of(mutant), Vec::from_iter(1..=self.seeds));
        seeds.sort_by_cached_key(|&seed| {
            let plan = Plan::of_seed(
                seed,
                if let Scenario::Faults(profile) = scenario { profile } else { Profile::Basic },
            );
            // More voters make a run several times slower.
            (Some(seed) != recorded, !is_promising(mutant, &plan), plan.topology.voters)
        });
        seeds.into_iter().find_map(|seed| {
            let findings = findings(scenario, seed, Arc::new(MutantHooks::new(mutant)));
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
        let passes = || self.passes.locked();
        if let Some(cached) = passes().get(&(scenario, seed)) {
            return *cached;
        }
        let findings = findings(scenario, seed, Arc::new(NoHooks));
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
        Simulation::new(seed).with_full_history().run(|world| scenario_of(mutant).run(world, hooks));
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
