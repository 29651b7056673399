use super::super::change::tests::moving_target;
use super::super::tests::three_datacenters;
use super::*;
use crate::features::{FeatureState, FeatureVersion};

fn try_set(map: &ClusterMap, urls: &[(&str, &str)]) -> Result<Option<ClusterMap>, ChangeError> {
    map.set_locations(&urls.iter().map(|&(name, url)| (name.into(), url.to_owned())).collect(), &[])
}

fn set(map: &ClusterMap, urls: &[(&str, &str)]) -> ClusterMap {
    try_set(map, urls).unwrap().unwrap()
}

fn upgraded() -> ClusterMap {
    ClusterMap { features: FeatureState::finalized(FeatureVersion::SECOND), ..three_datacenters() }
}

fn archiving() -> ClusterMap {
    set(&upgraded(), &[("nyc", "s3://n"), ("mci", "s3://m"), ("sea", "s3://s")])
}

fn urls<'a>(map: &'a ClusterMap, name: &str) -> Vec<&'a str> {
    map.archive[&name.into()].urls().collect()
}

fn names<'a>(names: impl Iterator<Item = &'a DatacenterName>) -> Vec<&'a str> {
    names.map(|name| name.0.as_str()).collect()
}

fn filled(map: &ClusterMap) -> ClusterMap {
    map.finish_filling(&Vec::from_iter(map.filling_locations()))
}

fn with_lost(map: &ClusterMap, name: &str, lost: bool) -> ClusterMap {
    map.set_lost(&name.into(), lost).unwrap().unwrap()
}

#[test]
fn new_datacenter_shares_only_a_relative_directory() {
    let start = |url: &str| {
        let mut map = archiving();
        map.archive.values_mut().for_each(|location| location.url = url.to_owned());
        map.archive.remove(&"lax".into());
        map.start(moving_target(), 5, 1_000).map(|next| next.archive[&"lax".into()].clone())
    };
    assert!(start("../archive").is_ok_and(|location| location.url == "../archive" && location.filling));
    assert!(start("/mnt/archive").is_err() && start("s3://bucket").is_err());
}

#[test]
fn first_locations_are_complete_and_setting_them_again_changes_nothing() {
    let map = archiving();
    assert_eq!((map.version, map.cutover, map.filling_locations().count()), (2, 2, 0));
    assert_eq!(try_set(&map, &[("nyc", "s3://n"), ("lax", "")]), Ok(None));
    assert_eq!(serde_json::from_slice::<ClusterMap>(&serde_json::to_vec(&map).unwrap()).unwrap(), map);
}

#[test]
fn invalid_locations_are_rejected_without_showing_the_url() {
    for (map, url, problem) in [
        (three_datacenters(), "s3://n", "run `trunkline upgrade finalize`"),
        (upgraded(), "s3://n", "datacenter mci has no location"),
        (archiving(), "s3://key:hunter2/x@bucket", "the URL of nyc must have no user name"),
        (archiving(), "az://container?sig=hunter2", "the URL of nyc must have no user name"),
        (archiving(), "", "the URL of nyc must have 1 to 512 bytes"),
        (archiving(), "s3://a\nb", "the URL of nyc must have no control characters"),
    ] {
        let error = try_set(&map, &[("nyc", url)]).unwrap_err().to_string();
        assert!(error.contains(problem) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn previous_url_stays_until_the_new_one_is_filled() {
    let moved = set(&archiving(), &[("nyc", "s3://new")]);
    assert_eq!((urls(&moved, "nyc"), moved.cutover), (vec!["s3://new", "s3://n"], moved.version));
    assert_eq!(names(moved.filling_locations()), ["nyc"]);
    let done = filled(&moved);
    assert_eq!((urls(&done, "nyc"), done.cutover), (vec!["s3://new"], moved.cutover));
    assert_eq!(moved.dropped_locations(&done), ["s3://n"]);
    let same_place = set(&archiving(), &[("nyc", "s3://n/?credentials=new")]);
    assert!(same_place.dropped_locations(&filled(&same_place)).is_empty());
}

#[test]
fn filling_location_changes_again_only_if_no_object_is_lost() {
    let one_moved = set(&archiving(), &[("nyc", "s3://new")]);
    assert_eq!(urls(&set(&one_moved, &[("nyc", "s3://third")]), "nyc"), ["s3://third", "s3://n"]);
    let all_moved = set(&one_moved, &[("mci", "s3://new"), ("sea", "s3://new")]);
    let others_lost = with_lost(&with_lost(&one_moved, "mci", true), "sea", true);
    for map in [all_moved, others_lost] {
        assert_eq!(try_set(&map, &[("nyc", "s3://third")]), Err(ChangeError::LocationFilling("nyc".into())));
        assert_eq!(urls(&set(&map, &[("nyc", "s3://n")]), "nyc"), ["s3://n", "s3://new"]);
    }
}

#[test]
fn emptied_location_is_filled_again() {
    let map = archiving().set_locations(&BTreeMap::new(), &["s3://m"]).unwrap().unwrap();
    assert_eq!((names(map.filling_locations()), map.cutover), (vec!["mci"], map.version));
}

#[test]
fn returning_datacenter_is_filled_after_a_cutover() {
    let lost = with_lost(&archiving(), "sea", true);
    assert!(!lost.has_complete_location(&"sea".into()));
    let back = with_lost(&lost, "sea", false);
    assert_eq!((names(back.filling_locations()), back.cutover), (vec!["sea"], back.version));
    assert_eq!(with_lost(&with_lost(&upgraded(), "sea", true), "sea", false).cutover, 0);
}

#[test]
fn change_of_datacenters_waits_for_the_locations_of_its_target() {
    let error = archiving().start(moving_target(), 0, 1).unwrap_err().to_string();
    assert!(error.contains("pass lax=URL to `trunkline archive set`"), "{error}");
    let prepared = set(&archiving(), &[("lax", "s3://l")]);
    assert_eq!(prepared.filling_locations().count(), 0);
    let started = prepared.start(moving_target(), 0, 1).unwrap();
    assert_eq!(names(started.locations_delaying_change()), ["lax", "mci", "nyc"]);
    let last = std::iter::successors(Some(filled(&started)), ClusterMap::advance).last().unwrap();
    assert_eq!((names(last.archive.keys()), last.validate()), (vec!["lax", "mci", "nyc"], Ok(())));
    let cancelled = started.cancel().unwrap().unwrap();
    assert_eq!(cancelled.locations_delaying_change().count(), 0);
    assert_eq!(names(cancelled.advance().unwrap().archive.keys()), ["mci", "nyc", "sea"]);
}

#[test]
fn change_of_stores_waits_for_no_location() {
    let map = set(&archiving(), &[("nyc", "s3://new")]);
    let started = map.start(map.placement().to_placement(), 0, 1).unwrap();
    assert_eq!((started.locations_delaying_change().count(), &started.archive), (0, &map.archive));
}

#[test]
fn removed_location_is_kept_only_while_no_other_is_complete() {
    let remove_sea =
        |map: &ClusterMap| with_lost(map, "sea", true).remove_lost(&"sea".into()).unwrap().unwrap();
    assert_eq!(archiving().dropped_locations(&remove_sea(&archiving())), ["s3://s"]);
    let emptied = archiving().set_locations(&BTreeMap::new(), &["s3://n", "s3://m"]).unwrap().unwrap();
    assert_eq!(urls(&remove_sea(&emptied), "nyc"), ["s3://n", "s3://s"]);
}

#[test]
fn recovery_needs_a_lost_location_only_for_the_objects_that_a_survivor_has_missed() {
    let recovered = archiving().recover(&["nyc".into()]).unwrap();
    assert_eq!(archiving().dropped_locations(&recovered), ["s3://m", "s3://s"]);
    assert!(recovered.has_complete_location(&"nyc".into()));
    let behind = with_lost(&with_lost(&archiving(), "nyc", true), "sea", true);
    let recovered = behind.recover(&["nyc".into()]).unwrap();
    assert_eq!(urls(&recovered, "nyc"), ["s3://n", "s3://m"]);
    assert_eq!(names(recovered.filling_locations()), ["nyc"]);
}
