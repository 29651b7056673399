//! `trunkline acl`: grants, revokes and lists permissions.

use clap::ValueEnum;
use serde::Serialize;
use trunkline_types::access::{Permission, PrincipalName};
use trunkline_wire::convert::permission;
use trunkline_wire::internal::{
    self, AccessGrant, GrantRequest, ListGrantsRequest, RevokeRequest, access_service,
};

use crate::admin::{call, read};
use crate::args::AdminConnection;
use crate::context::Context;
use crate::failure::Failure;
use crate::policy::{TopicsArgs, describe_topics, note_stale, print_change};
use crate::printer::Listing;

const PREFIX_HELP: &str = "The topics, or for `group` the consumer groups, whose names start with this text. End it \
                           with a separator: `orders` also matches `orders2`";

/// The subcommands of `trunkline acl`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Give a principal permissions on topics or consumer groups, or make it a cluster administrator. Safe to repeat
    #[command(after_help = "Examples:
  trunkline acl grant shop push,manage --prefix orders.
  trunkline acl grant corp:auditor consume --all-topics
  trunkline acl grant shop group --prefix billing.
  trunkline acl grant alice admin", mut_arg("prefix", |arg| arg.help(PREFIX_HELP)))]
    Grant {
        /// The subject of a token, or the common name of a client certificate
        principal: PrincipalName,
        /// One or more permissions, separated by commas. Only admin includes others
        #[arg(value_enum, value_delimiter = ',', required = true)]
        permissions: Vec<PermissionArg>,
        #[command(flatten)]
        topics: TopicsArgs,
        /// All consumer groups
        #[arg(long, conflicts_with_all = ["prefix", "all_topics"])]
        all_groups: bool,
        #[command(flatten)]
        connection: AdminConnection,
    },
    /// Remove grants, and end the open streams that need them. The prefix must be exactly that of the grant
    #[command(after_help = "Examples:
  trunkline acl revoke shop manage --prefix orders.
  trunkline acl revoke shop --all", mut_arg("prefix", |arg| arg.help(PREFIX_HELP)))]
    Revoke {
        /// The principal, as shown by `trunkline acl list`
        principal: PrincipalName,
        /// One or more permissions, separated by commas
        #[arg(value_enum, value_delimiter = ',', required_unless_present = "all")]
        permissions: Vec<PermissionArg>,
        #[command(flatten)]
        topics: TopicsArgs,
        /// All consumer groups
        #[arg(long, conflicts_with_all = ["prefix", "all_topics"])]
        all_groups: bool,
        /// Remove every grant of the principal
        #[arg(long, conflicts_with_all = ["permissions", "prefix", "all_topics", "all_groups"])]
        all: bool,
        #[command(flatten)]
        connection: AdminConnection,
    },
    /// List grants. The superusers in the servers' configuration need none, and are not listed
    #[command(after_help = "Examples:\n  trunkline acl list\n  trunkline acl list shop --json")]
    List {
        /// Show only the grants of this principal
        principal: Option<PrincipalName>,
        #[command(flatten)]
        connection: AdminConnection,
    },
}

/// A permission on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PermissionArg {
    /// Push messages, and look up their receipts
    Push,
    /// Subscribe, receive and acknowledge messages, and read without a subscription
    Consume,
    /// Create, update and delete topics; seek, update and delete subscriptions; list and cancel delayed messages
    Manage,
    /// Join, describe, reset and delete Kafka's consumer groups, and commit their offsets
    Group,
    /// Make every call on every topic, and change grants, quotas and nodes
    Admin,
}

impl From<PermissionArg> for internal::Permission {
    fn from(permission: PermissionArg) -> Self {
        match permission {
            PermissionArg::Push => Self::Push,
            PermissionArg::Consume => Self::Consume,
            PermissionArg::Manage => Self::Manage,
            PermissionArg::Group => Self::Group,
            PermissionArg::Admin => Self::Admin,
        }
    }
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    match command {
        Command::Grant { principal, permissions, topics, all_groups, connection } => {
            let request = grant_request(&principal, &permissions, &topics, all_groups)?;
            let response = call(context, &connection, access_service::GRANT, &request).await?;
            let verb = if response.changed { "now has" } else { "already has" };
            let text = format!("{principal} {verb} {}", describe(&request.permissions, &request.prefix));
            print_change(context, &response, &text)
        }
        Command::Revoke { principal, permissions, topics, all_groups, all, connection } => {
            let ends_pushes = all
                || permissions.iter().any(|one| matches!(one, PermissionArg::Push | PermissionArg::Admin));
            let GrantRequest { permissions, prefix, .. } = if all {
                GrantRequest::default()
            } else {
                grant_request(&principal, &permissions, &topics, all_groups)?
            };
            let grants = if all { "any grant".to_owned() } else { describe(&permissions, &prefix) };
            let request = RevokeRequest { principal: principal.to_string(), permissions, prefix, all };
            let response = call(context, &connection, access_service::REVOKE, &request).await?;
            let text = match response.changed {
                true => format!("{principal} no longer has {grants}"),
                false => format!("nothing was revoked: {principal} has no such grant"),
            };
            print_change(context, &response, &text)?;
            for AccessGrant { permission, prefix, .. } in &response.overlapping {
                context.note(&format!("warning: {principal} still has {}", describe(&[*permission], prefix)));
            }
            if response.changed && ends_pushes {
                context.note(&format!(
                    "delayed messages that {principal} has already pushed stay scheduled; see `trunkline delayed list` \
                     and `trunkline delayed cancel`"
                ));
            }
            if response.changed { Ok(()) } else { Err(Failure::AlreadyReported) }
        }
        Command::List { principal, connection } => list(principal, &connection, context).await,
    }
}

/// Checks that the flags select the kind of names to which the permissions apply.
fn grant_request(
    principal: &PrincipalName,
    permissions: &[PermissionArg],
    topics: &TopicsArgs,
    all_groups: bool,
) -> Result<GrantRequest, Failure> {
    let has_group = permissions.contains(&PermissionArg::Group);
    // An empty prefix would apply to both kinds, although each flag names only one.
    if (all_groups && permissions != [PermissionArg::Group]) || (has_group && topics.prefix() == Some("")) {
        let problem = "--all-groups applies only to group, and --all-topics only to the other permissions; use a command for each";
        return Err(Failure::Usage(problem.to_owned()));
    }
    let prefix = match (
        permissions.contains(&PermissionArg::Admin),
        topics.prefix().or(all_groups.then_some("")),
    ) {
        (false, Some(prefix)) => prefix,
        (false, None) if has_group => {
            return Err(Failure::Usage(
                "select the consumer groups with --prefix or --all-groups".to_owned(),
            ));
        }
        (false, None) => {
            return Err(Failure::Usage("select the topics with --prefix or --all-topics".to_owned()));
        }
        (true, None) if permissions.len() == 1 => "",
        (true, _) => {
            let problem = "admin applies to the whole cluster; give it without other permissions, --prefix or --all-topics";
            return Err(Failure::Usage(problem.to_owned()));
        }
    };
    let permissions =
        permissions.iter().map(|&permission| internal::Permission::from(permission).into()).collect();
    Ok(GrantRequest { principal: principal.to_string(), permissions, prefix: prefix.to_owned() })
}

#[derive(Debug, Serialize)]
struct Line<'a> {
    principal: &'a str,
    permission: String,
    prefix: &'a str,
}

async fn list(
    principal: Option<PrincipalName>,
    connection: &AdminConnection,
    context: &mut Context,
) -> Result<(), Failure> {
    let request = ListGrantsRequest { principal: principal.map(String::from).unwrap_or_default() };
    let response =
        read(context, connection, access_service::LIST_GRANTS, &request, |listed| !listed.stale).await?;
    note_stale(context, response.stale);
    let mut table = Listing::new(&["principal", "permission", "prefix"], &[]);
    for AccessGrant { principal, permission, prefix } in &response.grants {
        let line = Line { principal, permission: permission_name(*permission), prefix };
        context.out.add_row(&mut table, &line, |line| {
            let prefix = match (line.prefix, line.permission == Permission::Group.to_string()) {
                ("", true) => "(all consumer groups)",
                ("", false) => "(all topics)",
                (prefix, _) => prefix,
            };
            vec![line.principal.to_owned(), line.permission.clone(), prefix.to_owned()]
        })?;
    }
    Ok(context.out.print_listing(&table)?)
}

fn permission_name(number: i32) -> String {
    permission(number).map_or_else(|| format!("unknown ({number})"), |permission| permission.to_string())
}

/// Returns a phrase such as `push, manage on all topics`.
fn describe(permissions: &[i32], prefix: &str) -> String {
    if permissions.iter().any(|&number| permission(number) == Some(Permission::Admin)) {
        return "admin on the cluster".to_owned();
    }
    let is_group = |number: &i32| permission(*number) == Some(Permission::Group);
    let names = Vec::from_iter(permissions.iter().copied().filter(|one| !is_group(one)).map(permission_name));
    let on_topics =
        (!names.is_empty()).then(|| format!("{} on {}", names.join(", "), describe_topics(prefix)));
    let on_groups = permissions.iter().any(is_group).then(|| match prefix {
        "" => "group on all consumer groups".to_owned(),
        _ => format!("group on the consumer groups that start with {prefix:?}"),
    });
    Vec::from_iter(on_topics.into_iter().chain(on_groups)).join(", and ")
}
