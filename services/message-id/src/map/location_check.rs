//! Checks that all stores can use an archive location, each with its own credentials and keys.
//!
//! Every store writes a probe and reads those of all others. That rejects keys that differ, and a directory that not all stores
//! see. Only then is the marker written, without which no store writes an object. The stores of lost datacenters take no part.
//! They read the marker when they return.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::admin_v1::ChangeWait;
use trunkline_types::{ClusterMap, DatacenterName, Node, NodeStatus, Phase, Role};
use trunkline_wire::internal::store_change_service::CHECK_LOCATION;
use trunkline_wire::internal::{CheckLocationRequest, CheckLocationResponse, LocationStep};

use super::poll::{Poller, QUERY_TIMEOUT};
use crate::error::MapError;

/// The result of a step that has succeeded on all its stores.
#[derive(Clone, Copy, Debug)]
pub(super) struct Findings {
    /// Whether a store has found no intact marker.
    pub(super) lacks_marker: bool,
}

/// The check of one location.
pub(super) struct LocationCheck<'a> {
    poller: &'a Poller,
    stores: Vec<&'a Node>,
    /// The request of every step, without the step.
    request: CheckLocationRequest,
    deadline: Instant,
}

impl<'a> LocationCheck<'a> {
    /// Returns a check for each distinct URL that is not empty.
    pub(super) fn for_each(
        poller: &'a Poller,
        map: &'a ClusterMap,
        urls: &BTreeMap<DatacenterName, String>,
        deadline: Instant,
    ) -> Vec<Self> {
        let is_lost = |store: &Node| map.any_datacenter(&store.datacenter).is_some_and(|own| own.lost);
        let stores = Vec::from_iter(map.members_of(Role::MessageStore).filter(|store| !is_lost(store)));
        let check = |(datacenter, url): (&DatacenterName, &String)| {
            let request = CheckLocationRequest {
                cluster: map.cluster.0,
                datacenter: datacenter.0.clone(),
                url: url.clone(),
                nonce: poller.nonce(),
                ..CheckLocationRequest::default()
            };
            Self { poller, stores: stores.clone(), request, deadline }
        };
        let mut seen = BTreeSet::new();
        urls.iter().filter(|(_, url)| !url.is_empty() && seen.insert(*url)).map(check).collect()
    }

    pub(super) fn url(&self) -> &str {
        &self.request.url
    }

    /// Returns the stores that take part.
    pub(super) fn stores(&self) -> impl Iterator<Item = &'a Node> + '_ {
        self.stores.iter().copied()
    }

    /// Has every store read the marker. Fails if one lacks its key, or if another cluster uses the location.
    pub(super) async fn read_marker(&self) -> Result<Findings, MapError> {
        self.run(LocationStep::ReadMarker, &self.stores).await
    }

    /// Like [`Self::read_marker`], and then exchanges the probes.
    pub(super) async fn probe(&self) -> Result<Findings, MapError> {
        let findings = self.read_marker().await?;
        let exchange = async {
            self.run(LocationStep::WriteProbe, &self.stores).await?;
            self.run(LocationStep::ReadProbes, &self.stores).await
        };
        let exchanged = exchange.await;
        let deleted = self.run(LocationStep::DeleteProbe, &self.stores).await;
        exchanged.and(deleted).map(|_| findings)
    }

    /// Has one store write the marker. [`Self::probe`] must have succeeded.
    pub(super) async fn write_marker(&self) -> Result<(), MapError> {
        self.run(LocationStep::WriteMarker, &self.stores[..self.stores.len().min(1)]).await?;
        // The stores then stop reporting that it is missing.
        self.read_marker().await.map(drop)
    }

    /// Runs a step on `stores`, and waits for all of them. An error that needs an operator precedes one that may pass.
    async fn run(&self, step: LocationStep, stores: &[&Node]) -> Result<Findings, MapError> {
        let results = join_all(stores.iter().map(|store| self.call(step, store))).await;
        let (mut findings, mut temporary) = (Findings { lacks_marker: false }, None);
        for (store, result) in stores.iter().zip(results) {
            let name = &store.name;
            match result {
                Ok(response) if response.error.is_empty() => findings.lacks_marker |= response.lacks_marker,
                Ok(response) => {
                    let problem = format!("{name} {}", self.describe(step, &response.error));
                    if !response.is_temporary {
                        return Err(MapError::NotAllowed(problem));
                    }
                    temporary.get_or_insert(problem);
                }
                Err(cause) => {
                    temporary.get_or_insert(format!(
                        "{name} has not checked {} ({cause}); start or replace that store, or declare its datacenter lost, and repeat \
                         the command",
                        self.url()
                    ));
                }
            }
        }
        temporary.map_or(Ok(findings), |problem| Err(MapError::NotReady(problem)))
    }

    async fn call(&self, step: LocationStep, store: &Node) -> Result<CheckLocationResponse, String> {
        let mut request = CheckLocationRequest { step: step.into(), ..self.request.clone() };
        if step == LocationStep::ReadProbes {
            request.writers = self.stores().map(|writer| (writer.id.0, writer.name.clone())).collect();
        }
        match self.poller.call_until(store, CHECK_LOCATION, &request, self.deadline).await {
            Ok(response) if response.node == store.id.0 => Ok(response),
            Ok(_) => Err("another node responds at its address".to_owned()),
            Err(error) if error.message().is_empty() => Err(error.code().description().to_owned()),
            Err(error) => Err(error.message().to_owned()),
        }
    }

    /// Returns a phrase that follows the name of the store on which `step` has failed.
    fn describe(&self, step: LocationStep, cause: &str) -> String {
        let action = match step {
            LocationStep::WriteProbe | LocationStep::WriteMarker => "write to",
            LocationStep::ReadProbes => "list and read",
            LocationStep::DeleteProbe => "delete in",
            LocationStep::ReadMarker | LocationStep::Unspecified => "use",
        };
        format!(
            "cannot {action} {}, the archive location of {}: {cause}",
            self.url(),
            self.request.datacenter
        )
    }
}

/// Returns a wait for each joining store that lacks the credentials, the key or the directory of a location, if the map is in
/// [`Phase::Copy`]. An outage of a location delays no change, because more stores may be the remedy.
pub(super) async fn check_joining_stores(poller: &Poller, map: &ClusterMap) -> Vec<ChangeWait> {
    if map.phase() != Some(Phase::Copy) || map.archive.is_empty() {
        return Vec::new();
    }
    let checks = LocationCheck::for_each(poller, map, &used_urls(map), Instant::now() + QUERY_TIMEOUT);
    let mut waits = Vec::new();
    for check in &checks {
        for store in check.stores().filter(|store| map.node_status(store.id) == NodeStatus::Joining) {
            waits.push(async move {
                let response = check.call(LocationStep::ReadMarker, store).await.ok()?;
                let cause =
                    if response.lacks_marker { "the cluster's marker is missing" } else { &response.error };
                let reason = check.describe(LocationStep::ReadMarker, cause);
                (!cause.is_empty() && !response.is_temporary)
                    .then(|| ChangeWait { name: store.name.clone(), reason })
            });
        }
    }
    join_all(waits).await.into_iter().flatten().collect()
}

/// Returns the URLs of the datacenters that are not lost.
pub(super) fn used_urls(map: &ClusterMap) -> BTreeMap<DatacenterName, String> {
    let used = map.all_datacenters().filter(|datacenter| !datacenter.lost);
    used.filter_map(|own| Some((own.name.clone(), map.archive.get(&own.name)?.url.clone()))).collect()
}
