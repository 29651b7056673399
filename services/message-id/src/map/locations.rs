//! Sets the archive locations, and marks them as complete when they are filled (ADR 62).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use trunkline_api::admin_v1::{
    ArchiveReport, LocationSummary, SetArchiveLocationsRequest, SetArchiveLocationsResponse,
};
use trunkline_cluster::Shutdown;
use trunkline_rpc::{Backoff, Process};
use trunkline_types::{ClusterMap, DatacenterName, NodeId, Role};
use trunkline_wire::internal::MapSetArchiveLocationsRequest;

use super::changes::confirmed_map;
use super::group::{CHANGE_ATTEMPTS, CommittedMap, MapGroup, PROPOSAL_DEADLINE};
use super::location_check::{LocationCheck, used_urls};
use super::poll::Poller;
use crate::error::{InvalidField, MapError};

/// The pause between two polls of the stores that fill a location.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a check that no caller is waiting for.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles `SetArchiveLocations`.
pub(crate) async fn set(
    group: &MapGroup,
    poller: &Poller,
    MapSetArchiveLocationsRequest { cluster, request }: MapSetArchiveLocationsRequest,
    deadline: Instant,
) -> Result<SetArchiveLocationsResponse, MapError> {
    let request = request.ok_or_else(|| InvalidField::new("request", "must be set"))?;
    let respond = |map: &ClusterMap, changed| {
        let locations = LocationSummary::all_of(map);
        Ok(SetArchiveLocationsResponse { map_version: map.version, changed, locations })
    };
    // A later attempt finds the markers that an earlier one has restored.
    let mut unmarked: Vec<String> = Vec::new();
    for _ in 0..CHANGE_ATTEMPTS {
        let map = confirmed_map(group, cluster, deadline).await?;
        let urls = requested_urls(&map, &request)?;
        // An invalid request must not write to any location.
        map.set_locations(&urls, &[])?;
        let checks = LocationCheck::for_each(poller, &map, &urls, deadline);
        let results = join_all(checks.iter().map(LocationCheck::probe)).await;
        for (check, result) in checks.iter().zip(results) {
            if result?.lacks_marker {
                unmarked.push(check.url().to_owned());
            }
        }
        try_join_all(checks.iter().map(LocationCheck::write_marker)).await?;
        let emptied = Vec::from_iter(unmarked.iter().map(String::as_str));
        let Some(next) = map.set_locations(&urls, &emptied)? else { return respond(&map, false) };
        // The commit has no effect if a store has joined since the check.
        if group.commit(&next, deadline).await? {
            tracing::info!(version = next.version, ?urls, "set the archive locations");
            return respond(&next, true);
        }
    }
    Err(MapError::Conflict)
}

/// Removes a slash from the end of the path, so that two spellings of one place do not count as a move.
fn normalized(url: &str) -> String {
    let (place, options) = url.split_at(url.find('?').unwrap_or(url.len()));
    let shorter = place.strip_suffix('/').filter(|rest| !rest.is_empty() && !rest.ends_with('/'));
    format!("{}{options}", shorter.unwrap_or(place))
}

/// Returns the URL that `request` gives to each datacenter.
fn requested_urls(
    map: &ClusterMap,
    request: &SetArchiveLocationsRequest,
) -> Result<BTreeMap<DatacenterName, String>, MapError> {
    let mut urls = BTreeMap::new();
    if !request.default_url.is_empty() {
        urls.extend(map.all_datacenters().map(|own| (own.name.clone(), normalized(&request.default_url))));
    } else if request.urls.is_empty() {
        urls = used_urls(map);
        if urls.is_empty() {
            let problem = "the cluster has no archive locations; name one for each datacenter, as in nyc=s3://bucket/prefix";
            return Err(MapError::NotAllowed(problem.to_owned()));
        }
    }
    if request.urls.keys().any(|name| !(1..=64).contains(&name.len()) || name.contains([':', '/'])) {
        return Err(InvalidField::new("urls", "must have the names of datacenters as keys").into());
    }
    urls.extend(request.urls.iter().map(|(name, url)| (name.as_str().into(), normalized(url))));
    for (name, url) in &urls {
        if url.is_empty() && map.any_datacenter(name).is_some() {
            return Err(MapError::NotAllowed(format!(
                "datacenter {name} is in the cluster, so its location cannot be removed; pass {name}=URL to set or replace it"
            )));
        }
    }
    Ok(urls)
}

/// Maintains the locations whenever this node leads group 0. It keeps no state that a new leader would need.
pub(crate) struct LocationReconciler {
    group: MapGroup,
    poller: Poller,
}

impl LocationReconciler {
    pub(crate) fn new(group: MapGroup, poller: Poller) -> Self {
        Self { group, poller }
    }

    /// Runs until shutdown.
    pub(crate) async fn run(self, process: Process, shutdown: Shutdown) {
        let reconciling =
            async { futures::join!(self.mark_first_locations(&process), self.finish_filling()) };
        tokio::select! {
            biased;
            () = shutdown.stopped() => {}
            _ = reconciling => {}
        }
    }

    /// Returns the committed map once this node leads and `has_work` accepts it. Returns `None` if the group has stopped.
    async fn wait_for(&self, has_work: fn(&ClusterMap) -> bool) -> Option<ClusterMap> {
        let (mut committed, mut leadership) = (self.group.watch(), self.group.raft().leadership());
        loop {
            committed.wait_for(|map: &CommittedMap| map.as_deref().is_some_and(has_work)).await.ok()?;
            leadership.wait_for(|leadership| leadership.is_leader).await.ok()?;
            if let Some(map) = self.group.map().filter(|map| has_work(map)) {
                return Some(map.without_policy());
            }
        }
    }

    /// Checks the locations of the cluster's first map, which no command has checked, until they have their markers.
    async fn mark_first_locations(&self, process: &Process) {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let mut logged = BTreeSet::new();
        while let Some(map) = self.wait_for(|map| !first_urls(map).is_empty()).await {
            let urls = first_urls(&map);
            let checks = LocationCheck::for_each(&self.poller, &map, &urls, Instant::now() + CHECK_TIMEOUT);
            let results = join_all(checks.iter().map(|check| self.mark_if_new(&map, check))).await;
            let Some(error) = results.into_iter().find_map(Result::err) else { return };
            // Errors that pass are normal while the stores start.
            if matches!(error, MapError::NotAllowed(_))
                && logged.len() < 16
                && logged.insert(error.to_string())
            {
                tracing::warn!(%error, "nothing is archived until every store can use the locations");
            }
            backoff.wait(process).await;
        }
    }

    async fn mark_if_new(&self, map: &ClusterMap, check: &LocationCheck<'_>) -> Result<(), MapError> {
        if !check.read_marker().await?.lacks_marker {
            return Ok(());
        }
        // A location that has lost its marker may be an unmounted directory, so this task does not restore it.
        let reports = self.poller.archive_reports(map, |_| true).await;
        if reports.values().any(|report| report.objects > 0) {
            return Ok(());
        }
        if let Some(store) = check.stores().find(|store| !reports.contains_key(&store.id)) {
            return Err(MapError::NotReady(format!("{} has not reported its objects", store.name)));
        }
        check.probe().await?;
        check.write_marker().await
    }

    async fn finish_filling(&self) {
        while let Some(map) = self.wait_for(|map| map.filling_locations().next().is_some()).await {
            let is_filling = |name: &DatacenterName| map.filling_locations().any(|filling| filling == name);
            let filled = filled_locations(&map, &self.poller.archive_reports(&map, is_filling).await);
            if !filled.is_empty() {
                let next = map.finish_filling(&filled);
                if let Ok(true) = self.group.commit(&next, Instant::now() + PROPOSAL_DEADLINE).await {
                    let unused = map.dropped_locations(&next);
                    tracing::info!(datacenters = ?filled, ?unused, "archive locations have all objects");
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the used URLs that are from the cluster's first map.
fn first_urls(map: &ClusterMap) -> BTreeMap<DatacenterName, String> {
    let mut urls = used_urls(map);
    urls.retain(|name, _| map.archive[name].since <= 1);
    urls
}

/// Returns the filling locations in which all stores of their datacenter have found every object.
///
/// A report counts only from the latest cutover on, because the store may have had other buckets before.
fn filled_locations<'a>(
    map: &'a ClusterMap,
    reports: &BTreeMap<NodeId, ArchiveReport>,
) -> Vec<&'a DatacenterName> {
    let is_filled = |name: &&DatacenterName| {
        let mut stores = map.members_of(Role::MessageStore).filter(|store| store.datacenter == **name);
        stores.all(|store| reports.get(&store.id).is_some_and(|report| report.filled_in >= map.cutover))
    };
    map.filling_locations().filter(is_filled).collect()
}

#[cfg(test)]
mod tests {
    use trunkline_testkit::MapBuilder;

    use super::*;

    fn request(default_url: &str, urls: &[(&str, &str)]) -> SetArchiveLocationsRequest {
        let urls = urls.iter().map(|&(name, url)| (name.to_owned(), url.to_owned())).collect();
        SetArchiveLocationsRequest { urls, default_url: default_url.to_owned() }
    }

    fn with_locations(map: &ClusterMap, request: &SetArchiveLocationsRequest) -> ClusterMap {
        map.set_locations(&requested_urls(map, request).unwrap(), &[]).unwrap().unwrap()
    }

    fn archiving() -> ClusterMap {
        let map = MapBuilder::three_datacenters().nodes(Role::MessageStore, 2).build();
        with_locations(&map, &request("s3://all/", &[("sea", "s3://sea")]))
    }

    #[test]
    fn trailing_slash_names_the_same_place() {
        for (url, expected) in
            [("s3://a/b/?endpoint=http://c/", "s3://a/b?endpoint=http://c/"), ("/a/", "/a"), ("/", "/")]
        {
            assert_eq!(normalized(url), expected);
        }
    }

    #[test]
    fn empty_request_selects_the_locations_that_are_not_lost() {
        let map = archiving().set_lost(&"mci".into(), true).unwrap().unwrap();
        let expected = [("nyc".into(), "s3://all".to_owned()), ("sea".into(), "s3://sea".to_owned())];
        assert_eq!(requested_urls(&map, &request("", &[])).unwrap(), expected.into());
        assert!(requested_urls(&MapBuilder::three_datacenters().build(), &request("", &[])).is_err());
        assert!(requested_urls(&map, &request("", &[("s3://key:secret@bucket", "x")])).is_err());
    }

    #[test]
    fn only_a_datacenter_outside_the_cluster_can_lose_its_location() {
        let error = requested_urls(&archiving(), &request("", &[("sea", "")])).unwrap_err().to_string();
        assert!(error.contains("cannot be removed; pass sea=URL"), "{error}");
        assert!(requested_urls(&archiving(), &request("", &[("lax", "")])).is_ok());
    }

    #[test]
    fn location_is_filled_when_all_its_stores_report_that_under_the_latest_cutover() {
        let map = with_locations(&archiving(), &request("", &[("sea", "s3://new")]));
        let report = |filled_in| ArchiveReport { filled_in, ..ArchiveReport::default() };
        let stores = map.members_of(Role::MessageStore).filter(|store| store.datacenter.0 == "sea");
        let mut reports: BTreeMap<_, _> = stores.map(|store| (store.id, report(map.version))).collect();
        assert_eq!(filled_locations(&map, &reports), [&"sea".into()]);
        let resizing = map.start(map.placement().to_placement(), 0, 1).unwrap();
        assert!(filled_locations(&resizing, &reports).is_empty());
        let (store, _) = reports.pop_first().unwrap();
        assert!(filled_locations(&map, &reports).is_empty());
        reports.insert(store, report(map.version - 1));
        assert!(filled_locations(&map, &reports).is_empty());
    }
}
