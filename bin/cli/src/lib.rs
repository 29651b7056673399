//! The client commands of the `trunkline` binary. The commands that need server code, such as `dev`, `serve` and
//! `cluster init`, are in `bin/trunkline`.
//!
//! - [`Command`]: the clap definition of the commands.
//! - [`run`]: executes a command in a [`Context`] and returns the exit code.
//! - [`ClusterCommand`] and [`run_cluster`]: the same for the other subcommands of `trunkline cluster`.
//! - [`Certs`] and [`Token`]: the commands that issue certificates and tokens.
//! - [`Printer`]: the only way to print, as text or with `--json` as one JSON object per line.
//! - [`profile`]: the saved addresses and credentials of clusters.
//! - [`complete`]: the names for shell completion.
//! - [`bench`](mod@bench): the load generator, which the benchmark suite in `bench/runner` also uses.
//!
//! Each command, or family of commands, has its own module.

mod acl;
mod admin;
mod admin_session;
pub mod admin_token;
mod apply;
mod archive;
pub mod archive_keys;
mod args;
mod backup;
pub mod bench;
mod certs;
mod cluster;
mod confirm;
mod consume;
mod consumer_groups;
mod context;
mod dead_letters;
mod delayed;
mod failure;
mod fetch;
mod files;
mod get;
mod lag;
mod listing;
mod losses;
mod map_file;
mod messages;
mod names;
mod oldest;
mod operator;
mod output;
mod policy;
mod pop;
mod printer;
pub mod profile;
mod push;
mod quota;
mod recover;
mod resize;
mod revocations;
mod scrub;
mod seek;
mod slo;
mod status;
mod subscribe;
mod subscription_options;
mod subscriptions;
mod tail;
mod target;
#[cfg(test)]
mod tests;
mod token;
mod topics;
mod transactions;
mod upgrade;

use clap::{ArgMatches, Subcommand};
use futures::future::LocalBoxFuture;

pub use admin::call_first as call_admin;
pub use args::{
    AckArgs, AckLevelArg, Admin, AdminConnection, CompressionArg, Connection, CredentialArgs, duration,
};
pub use certs::Certs;
pub use cluster::{ClusterCommand, run_cluster};
pub use confirm::Confirm;
pub use context::Context;
pub use failure::{ErrorLine, Exit, Failure};
pub use map_file::{MapFile, NodeEntry};
pub use names::complete;
pub use printer::Printer;
pub use target::Target;
pub use token::Token;

/// A subcommand of `trunkline` that calls a running cluster, such as `push`, `pop` or `status`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Push messages to a topic, creating the topic if necessary
    #[command(after_help = push::EXAMPLES, visible_alias = "publish", alias = "produce")]
    Push(push::Args),
    /// Pop messages from a subscription and acknowledge them
    #[command(after_help = pop::EXAMPLES, visible_alias = "pull")]
    Pop(pop::Args),
    /// Stream a subscription's messages, printing and acknowledging each
    #[command(after_help = consume::EXAMPLES)]
    Consume(consume::Args),
    /// Print or search a topic's messages, without a subscription
    #[command(after_help = tail::EXAMPLES)]
    Tail(tail::Args),
    /// Print the current value of a key in a compacted topic
    #[command(after_help = get::EXAMPLES)]
    Get(get::Args),
    /// Write the payload of a message to a file
    #[command(after_help = fetch::EXAMPLES)]
    Fetch(fetch::Args),
    /// Create a subscription, which tracks a consumer's position in a topic
    #[command(after_help = subscribe::EXAMPLES)]
    Subscribe(subscribe::Args),
    /// List, create, update, describe and delete topics
    #[command(subcommand)]
    Topics(topics::Command),
    /// Move a subscription's position backward or forward
    #[command(after_help = seek::EXAMPLES)]
    Seek(seek::Args),
    /// Print the oldest message of a topic, or the oldest that a consumer has not acknowledged
    #[command(after_help = oldest::EXAMPLES)]
    Oldest(oldest::Args),
    /// List, describe, update and delete subscriptions
    #[command(subcommand)]
    Subscriptions(subscriptions::Command),
    /// Make topics, subscriptions, grants and quotas match a file. Asks for confirmation if that can lose messages
    #[command(after_help = apply::EXAMPLES)]
    Apply(apply::Args),
    /// Write the topics, subscriptions, grants and quotas as a file for `trunkline apply`
    #[command(after_help = apply::DUMP_EXAMPLES)]
    Dump(apply::DumpArgs),
    /// List, describe, reset and delete the consumer groups of Kafka's clients
    #[command(subcommand)]
    ConsumerGroups(consumer_groups::Command),
    /// List, describe and abort the transactions of Kafka's clients
    #[command(subcommand)]
    Transactions(transactions::Command),
    /// List the messages that a subscription gave up on, and return them to it
    #[command(subcommand)]
    DeadLetters(dead_letters::Command),
    /// List and cancel the delayed messages that are still scheduled
    #[command(subcommand)]
    Delayed(delayed::Command),
    /// Show how far consumers are behind, and why they are stalled. The greatest lag comes first
    #[command(after_help = lag::EXAMPLES)]
    Lag(lag::Args),
    /// Grant, revoke and list the permissions of principals and identity groups
    #[command(subcommand)]
    Acl(acl::Command),
    /// Show the principal, the identity groups and the grants of your credential
    #[command(after_help = acl::WHOAMI_EXAMPLES)]
    Whoami(acl::WhoamiArgs),
    /// Limit the traffic of principals, and the topics, subscriptions and retention of topic prefixes
    #[command(subcommand)]
    Quota(quota::Command),
    /// List and delete the revocations of tokens and certificates
    #[command(subcommand)]
    Revocations(revocations::Command),
    /// Create, list, verify, restore and prune backups
    #[command(subcommand)]
    Backup(backup::Command),
    /// Write a topic's options and messages as JSON Lines
    #[command(after_help = backup::lines::EXAMPLES)]
    Export(backup::lines::ExportArgs),
    /// Create a topic from an export, with the same message IDs and timestamps. Repeat the command to resume it
    #[command(after_help = backup::lines::EXAMPLES)]
    Import(backup::lines::ImportArgs),
    /// Show the cluster's problems, nodes, Raft leaders and replication between datacenters
    #[command(after_help = status::EXAMPLES)]
    Status(status::Args),
    /// Show the SLOs and error budgets that the running probes have measured
    #[command(after_help = slo::EXAMPLES)]
    Slo(slo::Args),
    /// Verify the data of the stores now, and repair what is corrupt from other replicas
    #[command(after_help = scrub::EXAMPLES)]
    Scrub(scrub::Args),
    /// Add, drain and rebalance stores while the cluster is serving
    #[command(subcommand)]
    Stores(cluster::StoresCommand),
    /// Replace a node whose disk is lost
    #[command(subcommand, after_help = cluster::REPLACE_EXAMPLES)]
    Nodes(cluster::NodesCommand),
    /// Set the object stores to which old messages move
    #[command(subcommand, after_help = archive::EXAMPLES)]
    Archive(archive::Command),
    /// Show the cluster's feature version, and finalize an upgrade
    #[command(subcommand, after_help = upgrade::EXAMPLES)]
    Upgrade(upgrade::Command),
    /// Only in `trunkline dev`: cut a datacenter's links to the others
    #[command(after_help = admin::CUT_EXAMPLES)]
    Cut(admin::DatacenterArgs),
    /// Only in `trunkline dev`: restore a datacenter's links to the others
    #[command(after_help = admin::CUT_EXAMPLES)]
    Heal(admin::DatacenterArgs),
    /// Only in `trunkline dev`: stop a node abruptly, like kill -9
    #[command(after_help = admin::STOP_EXAMPLES)]
    Stop(admin::NodeArgs),
    /// Only in `trunkline dev`: restart a stopped node from its data directory
    #[command(after_help = admin::STOP_EXAMPLES)]
    Start(admin::NodeArgs),
    /// Handle a jump of the message-id nodes' clocks
    #[command(subcommand)]
    CommitTime(operator::CommitTimeCommand),
    /// Declare a datacenter lost or recovered
    #[command(subcommand)]
    Datacenters(operator::DatacentersCommand),
    /// Measure push, pop and end-to-end latency under load
    #[command(after_help = bench::EXAMPLES)]
    Bench(Box<bench::Args>),
}

/// Runs `command`, which was parsed from `matches`, prints its error if it fails, and returns its exit code.
pub fn run(command: Command, matches: &ArgMatches, mut context: Context) -> LocalBoxFuture<'_, Exit> {
    Box::pin(async move {
        let result = match command {
            Command::Push(args) => push::run(args, &mut context).await,
            Command::Pop(args) => pop::run(args, &mut context).await,
            Command::Consume(args) => consume::run(args, &mut context).await,
            Command::Tail(args) => tail::run(args, &mut context).await,
            Command::Get(args) => get::run(args, &mut context).await,
            Command::Fetch(args) => fetch::run(args, &mut context).await,
            Command::Subscribe(args) => subscribe::run(args, &mut context).await,
            Command::Topics(command) => topics::run(command, &mut context).await,
            Command::Seek(args) => seek::run(args, &mut context).await,
            Command::Oldest(args) => oldest::run(args, &mut context).await,
            Command::Subscriptions(command) => subscriptions::run(command, &mut context).await,
            Command::Apply(args) => Box::pin(apply::run(args, &mut context)).await,
            Command::Dump(args) => Box::pin(apply::dump(args, &mut context)).await,
            Command::ConsumerGroups(command) => consumer_groups::run(command, &mut context).await,
            Command::Transactions(command) => transactions::run(command, &mut context).await,
            Command::DeadLetters(command) => dead_letters::run(command, &mut context).await,
            Command::Delayed(command) => delayed::run(command, &mut context).await,
            Command::Lag(args) => lag::run(args, &mut context).await,
            Command::Acl(command) => acl::run(command, &mut context).await,
            Command::Whoami(args) => acl::whoami(args, &mut context).await,
            Command::Quota(command) => quota::run(command, &mut context).await,
            Command::Revocations(command) => revocations::run(command, &mut context).await,
            Command::Backup(command) => Box::pin(backup::run(command, &mut context)).await,
            Command::Export(args) => Box::pin(backup::lines::export(args, &mut context)).await,
            Command::Import(args) => Box::pin(backup::lines::import(args, &mut context)).await,
            Command::Status(args) => status::run(args, &mut context).await,
            Command::Slo(args) => slo::run(args, &mut context).await,
            Command::Scrub(args) => scrub::run(args, &mut context).await,
            Command::Stores(command) => cluster::run_stores(command, &mut context).await,
            Command::Nodes(command) => cluster::run_nodes(command, &mut context).await,
            Command::Archive(command) => archive::run(command, &mut context).await,
            Command::Upgrade(command) => upgrade::run(command, &mut context).await,
            Command::Cut(args) => admin::cut(args, &mut context).await,
            Command::Heal(args) => admin::heal(args, &mut context).await,
            Command::Stop(args) => admin::stop(args, &mut context).await,
            Command::Start(args) => admin::start(args, &mut context).await,
            Command::CommitTime(command) => operator::commit_time(command, &mut context).await,
            Command::Datacenters(command) => operator::datacenters(command, &mut context).await,
            Command::Bench(args) => bench::run(*args, &mut context).await,
        };
        let result = match result {
            Ok(()) => Ok(()),
            Err(failure) => Err(names::explain(failure, matches, &context).await),
        };
        context.out.finish(result)
    })
}
