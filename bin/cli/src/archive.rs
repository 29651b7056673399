//! `trunkline archive`: sets the places where datacenters keep archived messages.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::time::Duration;

use trunkline_api::admin_v1::{
    ArchiveSummary, LocationState, LocationSummary, SetArchiveLocationsRequest, SetArchiveLocationsResponse,
    StatusResponse, admin_service,
};
use trunkline_json::to_json;
use trunkline_objects::{Location, check_archive_location};
use trunkline_types::archive::ArchiveLocation;
use trunkline_types::{ByteSize, Role};

use crate::admin::{self, ADMIN_SETTING, call_each, quorum_first};
use crate::args::AdminConnection;
use crate::confirm::Confirm;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{self, escape};

pub(crate) const EXAMPLES: &str = "Examples:
  trunkline archive set nyc=s3://old-nyc mci=s3://old-mci sea=s3://old-sea
  # one location for all datacenters
  trunkline archive set s3://old-messages/prod
  # move the objects of sea
  trunkline archive set sea=gs://old-sea/prod
  # check the current locations, and fill one that was emptied
  trunkline archive set

Needs the admin permission. `trunkline status` shows the locations and the backlog. See docs/operations/archive.md.";

/// Timeout of the call to one admin address. A location that does not respond must time out first, so that the error names it.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The subcommands of `trunkline archive`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Set the locations to which old messages move. Nothing changes unless every store can use them with its credentials and
    /// keys. A cluster cannot return to having none. Safe to repeat
    #[command(after_help = EXAMPLES)]
    Set {
        /// An s3://, gs:// or az:// URL, or a directory that all stores share. The first command must cover every datacenter. A URL
        /// without a name is for all datacenters that are not named. A new relative directory needs a confirmation. So does a
        /// datacenter that has yet to be added, and `NAME=` removes its location
        #[arg(value_name = "DATACENTER=URL")]
        location: Vec<String>,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        connection: AdminConnection,
    },
}

pub(crate) async fn run(command: Command, context: &mut Context) -> Result<(), Failure> {
    let Command::Set { location, confirm, connection } = command;
    let (request, network) = (parse(&location)?, context.network_for(&connection.credentials)?);
    if confirm.is_needed() && (!request.urls.is_empty() || is_relative(&request.default_url)) {
        let status = admin::status(context, &connection).await?;
        let mut warnings = Vec::from_iter(unknown_datacenters(&request, &status));
        warnings.extend(new_relative_directories(&request, &status));
        if !warnings.is_empty() {
            confirm.ask(context, &warnings.join("\n"))?;
        }
    }
    let addresses = quorum_first(&network, connection.addresses()?).await;
    let method = admin_service::SET_ARCHIVE_LOCATIONS;
    let result = call_each(&network, &addresses, method, &request, CALL_TIMEOUT, |_| true).await;
    let (_, response) = result.map_err(|error| Failure::from_status(&error, ADMIN_SETTING))?;
    Ok(context.out.print_with(|| [to_json(&response)], |out| write_result(&response, out))?)
}

/// No error repeats an argument, which may have a secret.
fn parse(arguments: &[String]) -> Result<SetArchiveLocationsRequest, Failure> {
    let usage = |problem: &str| Err(Failure::Usage(problem.to_owned()));
    let mut request = SetArchiveLocationsRequest::default();
    for argument in arguments {
        match argument.split_once('=').filter(|(name, _)| !name.contains([':', '/'])) {
            Some((name, url)) if request.urls.insert(name.to_owned(), url.to_owned()).is_some() => {
                return usage(&format!("datacenter {} is named twice", escape(name)));
            }
            Some(_) => {}
            None if !argument.contains('/') => {
                return usage("a location must be DATACENTER=URL, or a URL such as s3://bucket/prefix");
            }
            None if !request.default_url.is_empty() => {
                return usage("only one URL may lack a datacenter; write the others as DATACENTER=URL");
            }
            None => request.default_url.clone_from(argument),
        }
    }
    for url in request.urls.values().chain([&request.default_url]).filter(|url| !url.is_empty()) {
        check_archive_location(url)
            .map_err(|error| Failure::Usage(format!("{}: {error}", escape(&Location::redact(url)))))?;
    }
    Ok(request)
}

/// Returns a warning if `request` gives a first location to a datacenter that the cluster lacks, because its name may be mistyped.
fn unknown_datacenters(request: &SetArchiveLocationsRequest, status: &StatusResponse) -> Option<String> {
    let nodes = status.nodes.iter().filter_map(|node| node.status.as_ref());
    let stores = nodes.filter(|node| node.role == Role::MessageStore.as_str());
    let known: BTreeSet<&str> = stores.map(|store| store.datacenter.as_str()).collect();
    let locations = status.archive.as_ref().map(|archive| archive.locations.as_slice()).unwrap_or_default();
    let mut unknown = BTreeSet::new();
    for (name, url) in &request.urls {
        let has_location = locations.iter().any(|location| location.datacenter == *name);
        if !url.is_empty() && !has_location && !known.contains(name.as_str()) {
            unknown.insert(name.as_str());
        }
    }
    // A cluster without stores is not initialized, and rejects the request.
    if unknown.is_empty() || known.is_empty() {
        return None;
    }
    Some(format!(
        "The cluster has no datacenter {}. Its datacenters are: {}.\nA location for another name is unused until you add \
         that datacenter.",
        escape(&Vec::from_iter(unknown).join(" or ")),
        Vec::from_iter(known).join(", ")
    ))
}

/// Returns a warning if `request` has a relative directory that is not in use. The stores would create it, although it may be a
/// mistyped URL or path.
fn new_relative_directories(request: &SetArchiveLocationsRequest, status: &StatusResponse) -> Option<String> {
    let locations = status.archive.as_ref().map(|archive| archive.locations.as_slice()).unwrap_or_default();
    let mut directories = BTreeSet::new();
    for url in request.urls.values().chain([&request.default_url]) {
        let is_used = locations.iter().any(|location| location.url == url.trim_end_matches('/'));
        if is_relative(url) && !is_used {
            directories.insert(url.as_str());
        }
    }
    if directories.is_empty() {
        return None;
    }
    Some(format!(
        "The stores will create {} relative to their data directories, and archive messages there.\nThe URL of an object store \
         starts with s3://, gs:// or az://, and the path of a shared directory with a slash.",
        escape(&Vec::from_iter(directories).join(" and "))
    ))
}

fn is_relative(url: &str) -> bool {
    !url.is_empty() && ArchiveLocation::new(url).is_relative()
}

fn write_result(response: &SetArchiveLocationsResponse, out: &mut dyn Write) -> io::Result<()> {
    let outcome = if response.changed { "the cluster map has changed" } else { "nothing has changed" };
    writeln!(out, "every store has passed the check, and {outcome}")?;
    write_locations(&response.locations, out)?;
    if response.locations.iter().any(|location| !location.previous_url.is_empty()) {
        writeln!(
            out,
            "\nKeep a previous location while `trunkline status` lists it. Then delete its objects yourself, unless any URL \
             in use names the same place."
        )?;
    }
    Ok(())
}

/// Writes the section of `trunkline status`.
pub(crate) fn write_summary(summary: &ArchiveSummary, out: &mut dyn Write) -> io::Result<()> {
    let (archived, backlog) = (ByteSize(summary.archived_bytes), ByteSize(summary.backlog_bytes));
    let objects = output::count(summary.objects, "object");
    writeln!(out, "\narchive: {archived} in {objects}, with a backlog of {backlog}")?;
    write_locations(&summary.locations, out)
}

fn write_locations(locations: &[LocationSummary], out: &mut dyn Write) -> io::Result<()> {
    let mut table = output::table(&["datacenter", "archive location", "previous", "state"], &[]);
    for location in locations {
        let state = match location.state() {
            LocationState::Unused => "unused, because the cluster has no such datacenter yet".to_owned(),
            state => output::words(state.as_str_name(), "LOCATION_STATE_"),
        };
        let state = if location.error.is_empty() { state } else { format!("{state}, failing") };
        let row = [&location.datacenter, &location.url, &location.previous_url, &state];
        table.add_row(row.map(|text| output::cell(text)));
    }
    output::append_table(out, &table)
}

#[cfg(test)]
mod tests {
    use trunkline_api::admin_v1::{NodeReport, NodeStatus};

    use super::*;

    fn parsed(arguments: &str) -> Result<SetArchiveLocationsRequest, Failure> {
        parse(&Vec::from_iter(arguments.split_whitespace().map(str::to_owned)))
    }

    #[test]
    fn url_without_a_name_is_the_default() {
        let request = parsed("s3://all/a=b sea=gs://sea/a=b lax=").unwrap();
        assert_eq!(request.default_url, "s3://all/a=b");
        assert_eq!((request.urls["sea"].as_str(), request.urls["lax"].as_str()), ("gs://sea/a=b", ""));
    }

    #[test]
    fn only_first_location_of_an_unknown_datacenter_has_a_warning() {
        let (role, datacenter) = (Role::MessageStore.as_str().to_owned(), "nyc".to_owned());
        let store = Some(NodeReport { role, datacenter, ..Default::default() });
        let locations = vec![LocationSummary { datacenter: "lax".to_owned(), ..Default::default() }];
        let status = StatusResponse {
            nodes: vec![NodeStatus { status: store, ..Default::default() }],
            archive: Some(ArchiveSummary { locations, ..Default::default() }),
            ..Default::default()
        };
        let warning = |arguments: &str| unknown_datacenters(&parsed(arguments).unwrap(), &status);
        assert_eq!(warning("s3://a nyc=s3://b lax=s3://c nyx="), None);
        assert!(warning("nyx=s3://a NYC=s3://b").unwrap().contains("no datacenter NYC or nyx."));
    }

    #[test]
    fn only_relative_directory_that_is_not_in_use_has_a_warning() {
        let locations = vec![LocationSummary { url: "../archive".to_owned(), ..Default::default() }];
        let archive = Some(ArchiveSummary { locations, ..Default::default() });
        let status = StatusResponse { archive, ..Default::default() };
        let warning = |arguments: &str| new_relative_directories(&parsed(arguments).unwrap(), &status);
        assert_eq!(warning("../archive/ nyc=s3://a mci=/mnt/a sea=file:///mnt/b lax="), None);
        assert!(warning("../other sea=old-sea").unwrap().contains("create ../other and old-sea relative"));
    }

    #[test]
    fn ambiguous_or_invalid_arguments_are_rejected() {
        for arguments in
            ["nyc s3://a", "s3://a s3://b", "nyc=s3://a nyc=s3://b", "s3://a?zone=b", "nyc=s3:/a"]
        {
            assert!(matches!(parsed(arguments), Err(Failure::Usage(_))), "{arguments}");
        }
    }
}
