//! The commands `cut`, `heal`, `stop` and `start`, and helpers for calling AdminService.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::json;
use tokio::time::{Instant, sleep};
use trunkline_api::Message;
use trunkline_api::admin_v1::{
    CutRequest, HealRequest, StartNodeRequest, StatusRequest, StatusResponse, StopNodeRequest,
    access_service, admin_service,
};
use trunkline_api::method::Unary;
use trunkline_api::retry::{ErrorClass, FailedAttempts, classify};
use trunkline_api::status::is_wrong_address;
use trunkline_client::Status;
use trunkline_client::status::is_connect_failure;
use trunkline_health::reaches_quorum;
use trunkline_rpc::{CallOptions, Network, Peer, TrafficClass};

use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;

/// The admin methods that commit a change to the cluster or its access policy.
const CHANGES: &[&str] = &[
    admin_service::CONFIRM_COMMIT_TIME.path(),
    admin_service::DECLARE_DATACENTER.path(),
    admin_service::CHANGE_CLUSTER.path(),
    admin_service::CANCEL_CHANGE.path(),
    admin_service::SET_CHANGE_RATE.path(),
    admin_service::FINALIZE_UPGRADE.path(),
    admin_service::RECOVER_CLUSTER.path(),
    admin_service::SET_ARCHIVE_LOCATIONS.path(),
    access_service::GRANT.path(),
    access_service::REVOKE.path(),
    access_service::SET_PRINCIPAL_QUOTA.path(),
    access_service::SET_PREFIX_QUOTA.path(),
    access_service::ADD_REVOCATION.path(),
    access_service::DELETE_REVOCATION.path(),
];

pub(crate) const CUT_EXAMPLES: &str = "Examples:
  # sea still accepts local pushes to existing topics
  trunkline cut sea
  # the messages that it accepted are now ordered, exactly once
  trunkline heal sea";

pub(crate) const STOP_EXAMPLES: &str = "Examples:
  trunkline status
  trunkline stop nyc-store-1
  trunkline start nyc-store-1";

/// The flag and the variable that select the admin addresses, for error messages.
pub(crate) const ADMIN_SETTING: &str = "--admin or TRUNKLINE_ADMIN";

/// Timeout of a call to one admin address, after which the next address is tried.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long [`call_hedged`] waits for a response before it also calls the next address.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// The arguments of a command that acts on one datacenter.
#[derive(Clone, Debug, clap::Args)]
pub struct DatacenterArgs {
    /// The datacenter's name, such as sea
    pub(crate) datacenter: String,
    #[command(flatten)]
    pub(crate) connection: AdminConnection,
}

/// The arguments of a command that acts on one node.
#[derive(Clone, Debug, clap::Args)]
pub struct NodeArgs {
    /// The node's name, as shown by `trunkline status`
    node: String,
    #[command(flatten)]
    connection: AdminConnection,
}

pub(crate) async fn cut(args: DatacenterArgs, context: &mut Context) -> Result<(), Failure> {
    let request = CutRequest { datacenter: args.datacenter.clone() };
    call(context, &args.connection, admin_service::CUT, &request).await?;
    print_result(context, "cut", &args.datacenter, "is cut off from the others")
}

pub(crate) async fn heal(args: DatacenterArgs, context: &mut Context) -> Result<(), Failure> {
    let request = HealRequest { datacenter: args.datacenter.clone() };
    call(context, &args.connection, admin_service::HEAL, &request).await?;
    print_result(context, "healed", &args.datacenter, "reaches the others again")
}

pub(crate) async fn stop(args: NodeArgs, context: &mut Context) -> Result<(), Failure> {
    let request = StopNodeRequest { node: args.node.clone() };
    call(context, &args.connection, admin_service::STOP_NODE, &request).await?;
    print_result(context, "stopped", &args.node, "is stopped")
}

pub(crate) async fn start(args: NodeArgs, context: &mut Context) -> Result<(), Failure> {
    let request = StartNodeRequest { node: args.node.clone() };
    call(context, &args.connection, admin_service::START_NODE, &request).await?;
    print_result(context, "started", &args.node, "is started")
}

fn print_result(context: &mut Context, change: &str, name: &str, description: &str) -> Result<(), Failure> {
    let message = format!("{name} {description}");
    Ok(context.out.print_line(json!({ change: name, "message": message }), &message)?)
}

/// Calls `method` on the first reachable admin address of `connection`.
pub(crate) async fn call<Q: Message, A: Message + Default>(
    context: &Context,
    connection: &AdminConnection,
    method: Unary<Q, A>,
    request: &Q,
) -> Result<A, Failure> {
    call_first(&context.network_for(&connection.credentials)?, &connection.addresses()?, method, request)
        .await
}

/// Like [`call`], for an urgent method that is safe to repeat. An address that is cut off or paused delays it by only
/// [`HEDGE_DELAY`].
pub(crate) async fn call_hedged<Q: Message, A: Message + Default>(
    context: &Context,
    connection: &AdminConnection,
    method: Unary<Q, A>,
    request: &Q,
) -> Result<A, Failure> {
    let (network, addresses) = (context.network_for(&connection.credentials)?, connection.addresses()?);
    let (mut attempts, mut delay) = (FuturesUnordered::new(), Duration::ZERO);
    for first in 0..addresses.len().max(1) {
        let (network, remaining) = (&network, &addresses[first..]);
        attempts.push(async move {
            sleep(delay).await;
            (first, call_first(network, remaining, method, request).await)
        });
        delay += HEDGE_DELAY;
    }
    loop {
        let (first, result) = attempts.next().await.expect("the first attempt ends the loop");
        // Only the first attempt tries all addresses, so its error is the most relevant.
        if first == 0 || result.is_ok() {
            return result;
        }
    }
}

/// Like [`call`], for a method that also responds in a datacenter that is cut off. See [`call_each`] for `is_current`.
pub(crate) async fn read<Q: Message, A: Message + Default>(
    context: &Context,
    connection: &AdminConnection,
    method: Unary<Q, A>,
    request: &Q,
    is_current: fn(&A) -> bool,
) -> Result<A, Failure> {
    let (network, addresses) = (context.network_for(&connection.credentials)?, connection.addresses()?);
    let result = call_each(&network, &addresses, method, request, CALL_TIMEOUT, is_current).await;
    result.map(|(_, response)| response).map_err(|error| Failure::from_status(&error, ADMIN_SETTING))
}

/// Returns the status of the cluster from the first address that reaches a quorum, or else from the first that responds.
pub(crate) async fn status(
    context: &Context,
    connection: &AdminConnection,
) -> Result<StatusResponse, Failure> {
    read(context, connection, admin_service::STATUS, &StatusRequest {}, reaches_quorum).await
}

/// Like [`call`], for a method that the called node passes on to the other nodes.
pub(crate) async fn broadcast<Q: Message, A: Message + Default>(
    context: &Context,
    connection: &AdminConnection,
    method: Unary<Q, A>,
    request: &Q,
) -> Result<A, Failure> {
    let network = context.network_for(&connection.credentials)?;
    call_first(&network, &quorum_first(&network, connection.addresses()?).await, method, request).await
}

/// Rotates `addresses` so that they start with a node that reaches a quorum, if there is one.
pub(crate) async fn quorum_first(network: &Network, mut addresses: Vec<String>) -> Vec<String> {
    if addresses.len() > 1 {
        let (method, request) = (admin_service::STATUS, StatusRequest {});
        let found = call_each(network, &addresses, method, &request, CALL_TIMEOUT, reaches_quorum).await;
        // The caller's own call reports an error.
        addresses.rotate_left(found.map_or(0, |(index, _)| index));
    }
    addresses
}

/// Calls the admin RPC `method` on each address in turn, and returns the response of the first node that is
/// reachable.
///
/// # Errors
/// Fails if no address is reachable, or with the error that the first reachable one returns.
pub async fn call_first<Q: Message, A: Message + Default>(
    network: &Network,
    addresses: &[String],
    method: Unary<Q, A>,
    request: &Q,
) -> Result<A, Failure> {
    let result = call_each(network, addresses, method, request, CALL_TIMEOUT, |_| true).await;
    result.map(|(_, response)| response).map_err(|error| Failure::from_status(&error, ADMIN_SETTING))
}

/// Calls each address in turn, for up to `timeout`, until one returns a final error or a response that `is_current`.
/// If none does, the first other response is the result. Also returns the index of the address that has responded.
pub(crate) async fn call_each<Q: Message, A: Message + Default>(
    network: &Network,
    addresses: &[String],
    method: Unary<Q, A>,
    request: &Q,
    timeout: Duration,
    is_current: fn(&A) -> bool,
) -> Result<(usize, A), Status> {
    let mut last_error =
        Status::invalid_argument("no admin address is given; use --admin or TRUNKLINE_ADMIN");
    let (mut outdated, mut failed) = (None, FailedAttempts::default());
    let is_change = CHANGES.contains(&method.path());
    for (index, address) in addresses.iter().enumerate() {
        let peer = Peer::new(address.trim(), TrafficClass::Calls);
        let options = CallOptions::until(Instant::now() + timeout);
        match network
            .call_admin(&peer, method, request, options)
            .await
            .inspect_err(|error| failed.record(error))
        {
            Ok(response) if is_current(&response) => return Ok((index, response)),
            Ok(response) => outdated = outdated.or(Some((index, response))),
            Err(error) if is_local_fault(&error) => {
                if relevance(&error) > relevance(&last_error) {
                    last_error = error;
                }
            }
            Err(error) => return outdated.ok_or_else(|| failed.into_error(is_change, error)),
        }
    }
    outdated.ok_or_else(|| failed.into_error(is_change, last_error))
}

/// Ranks the errors of several addresses. A node that has responded explains more than an address at which nothing
/// listens, and an error that can pass must not be hidden by one that cannot.
fn relevance(error: &Status) -> u8 {
    match error {
        _ if !is_local_fault(error) => 0,
        _ if is_connect_failure(error) => 1,
        _ if is_wrong_address(error) => 2,
        _ => 3,
    }
}

/// Returns whether a call that has failed with `error` can succeed at another address.
pub(crate) fn is_local_fault(error: &Status) -> bool {
    matches!(
        classify(error),
        ErrorClass::Unreachable | ErrorClass::NoResponse | ErrorClass::Draining | ErrorClass::Unavailable
    )
}
