//! The rules for the archive locations in the cluster map (ADR 62).
//!
//! A location is *complete* if it has received every committed object. Whenever that may no longer hold, a map version with a
//! cutover marks it as *filling*. After the cutover, every new object goes to it, so one pass of its datacenter's stores can copy the
//! rest. The reconciler then marks it as complete again.

use std::collections::BTreeMap;

use thiserror::Error;

use super::{ChangeError, ClusterMap, DatacenterName, InvalidMap, Phase};
use crate::archive::ArchiveLocation;

/// The maximum length of a location's URL in bytes.
const URL_BYTES_MAX: usize = 512;
/// The options that the query of a URL may have. None is secret.
const URL_OPTIONS: [&str; 5] = ["region", "endpoint", "virtual-hosted", "account", "credentials"];
/// The maximum number of locations of datacenters that have yet to be added.
const UNUSED_LOCATIONS_MAX: usize = 16;

/// The reason why the archive locations of a map are invalid. No text contains a URL, which may have a secret.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum InvalidLocations {
    /// The cluster uses feature version 1.
    #[error("needs feature version 2; upgrade all nodes, and run `trunkline upgrade finalize`")]
    FeatureVersion,
    /// This datacenter has no location, although another has one.
    #[error(
        "datacenter {0} has no location, but every datacenter needs one; pass {0}=URL to `trunkline archive set`"
    )]
    Missing(DatacenterName),
    /// The URL of this datacenter breaks a rule.
    #[error("the URL of {0} {1}")]
    Url(DatacenterName, &'static str),
    /// Too many locations belong to no datacenter of the cluster.
    #[error(
        "at most {UNUSED_LOCATIONS_MAX} locations may belong to datacenters that have not been added; remove one with \
         `trunkline archive set NAME=`"
    )]
    TooManyUnused,
}

/// Checks what the map requires of a location's URL. A store decides whether it can open the URL.
///
/// # Errors
/// Returns the broken rule, as a phrase that follows "the URL".
pub fn check_location_url(url: &str) -> Result<(), &'static str> {
    let query = url.split_once('?').map_or("", |(_, query)| query);
    let is_known = |option: &str| option.split_once('=').is_some_and(|(name, _)| URL_OPTIONS.contains(&name));
    if url.contains("://") && (url.contains(['@', '#']) || !query.split_terminator('&').all(is_known)) {
        Err(
            "must have no user name or password, and no options other than region, endpoint, virtual-hosted, account and \
             credentials, because the cluster map is not secret; give the secrets to the stores",
        )
    } else if url.is_empty() || url.len() > URL_BYTES_MAX {
        Err("must have 1 to 512 bytes")
    } else if url.contains(char::is_control) {
        Err("must have no control characters")
    } else {
        Ok(())
    }
}

impl ClusterMap {
    /// Returns `true` if `datacenter` is in the cluster, is not declared lost, and has a complete location.
    pub fn has_complete_location(&self, datacenter: &DatacenterName) -> bool {
        self.is_archiving_to(datacenter) && self.archive.get(datacenter).is_some_and(|found| !found.filling)
    }

    /// Returns the datacenters whose stores are filling their location.
    pub fn filling_locations(&self) -> impl Iterator<Item = &DatacenterName> + '_ {
        let filling = self.archive.iter().filter(|(_, location)| location.filling);
        filling.map(|(name, _)| name).filter(|name| self.is_archiving_to(name))
    }

    /// Returns the datacenters whose location must be filled before the running change enters its next phase. Only a change that
    /// adds or removes a datacenter waits for any.
    pub fn locations_delaying_change(&self) -> impl Iterator<Item = &DatacenterName> + '_ {
        let changes_datacenters = self.other().is_some_and(|other| {
            let all = self.all_datacenters().count();
            self.datacenters.len() < all || other.datacenters.len() < all
        });
        let must_wait = changes_datacenters && self.phase() != Some(Phase::Cancel);
        self.filling_locations().filter(move |name| must_wait && self.target().datacenter(name).is_some())
    }

    /// Returns the next version, in which these datacenters have these URLs, or `None` if nothing would change. An empty URL
    /// removes the location of a datacenter that is not in the cluster. The locations with the URLs in `emptied` are filled again.
    ///
    /// # Errors
    /// - [`ChangeError::LocationFilling`] if the map would no longer list the only location that has some objects.
    /// - [`ChangeError::Invalid`] if a URL is invalid, a datacenter would have none, or the feature version is too old.
    pub fn set_locations(
        &self,
        urls: &BTreeMap<DatacenterName, String>,
        emptied: &[&str],
    ) -> Result<Option<Self>, ChangeError> {
        let mut next = self.next_with_cutover();
        for (name, url) in urls {
            let is_member = self.any_datacenter(name).is_some();
            if url.is_empty() && !is_member {
                next.archive.remove(name);
                continue;
            }
            let location = match self.archive.get(name) {
                Some(current) if current.url == *url => continue,
                Some(current) if is_member => self.moved_location(name, current, url)?,
                _ => ArchiveLocation::new(url),
            };
            next.archive.insert(name.clone(), ArchiveLocation { since: next.version, ..location });
        }
        for (name, current) in &self.archive {
            if emptied.contains(&current.url.as_str()) && self.any_datacenter(name).is_some() {
                next.refill_location(name);
            }
        }
        next.validate()?;
        Ok((next.archive != self.archive).then_some(next))
    }

    /// Returns the next version, in which the locations of `datacenters` are complete and have no previous URL. The caller has
    /// checked that their stores have found every object under this map's cutover.
    #[must_use]
    pub fn finish_filling(&self, datacenters: &[&DatacenterName]) -> Self {
        let mut next = Self { version: self.version + 1, ..self.clone() };
        for (_, location) in next.archive.iter_mut().filter(|(name, _)| datacenters.contains(name)) {
            (location.filling, location.previous_url) = (false, None);
        }
        next
    }

    /// Returns the URLs that this map lists and `next` does not. The cluster no longer deletes objects there. A URL that differs from a
    /// kept one only in its options is omitted, because it may name the same objects.
    pub fn dropped_locations<'a>(&'a self, next: &Self) -> Vec<&'a str> {
        fn place(url: &str) -> &str {
            let without_options = url.split_once('?').map_or(url, |(place, _)| place);
            without_options.trim_start_matches("file://").trim_end_matches('/')
        }
        let kept = || next.archive.values().flat_map(ArchiveLocation::urls);
        let is_kept = |url: &str| kept().any(|kept| place(kept) == place(url));
        let mut dropped: Vec<&str> = self.archive.values().flat_map(ArchiveLocation::urls).collect();
        dropped.retain(|url| !is_kept(url));
        dropped.sort_unstable();
        dropped.dedup();
        dropped
    }

    /// Marks the location of `datacenter` as filling, and gives this version a cutover. Has no effect without a location.
    pub(super) fn refill_location(&mut self, datacenter: &DatacenterName) {
        if let Some(location) = self.archive.get_mut(datacenter) {
            (location.filling, location.since, self.cutover) = (true, self.version, self.version);
        }
    }

    /// Marks the locations that the change, which this version starts, must fill. If a datacenter leaves, those are all that remain,
    /// because one of them may have lost objects unnoticed.
    pub(super) fn refill_locations_of_target(&mut self) {
        let target = self.target();
        let is_one_leaving = self.datacenters.iter().any(|own| target.datacenter(&own.name).is_none());
        let names = target.datacenters.iter().map(|datacenter| datacenter.name.clone());
        let names: Vec<_> = names.filter(|name| is_one_leaving || self.datacenter(name).is_none()).collect();
        // On one machine, a new datacenter shares the directory of the others.
        let shared = self.archive.values().find(|location| location.is_relative()).cloned();
        let shared = shared.filter(|shared| self.archive.values().all(|other| other.url == shared.url));
        for name in &names {
            if let Some(shared) = &shared {
                self.archive.entry(name.clone()).or_insert_with(|| ArchiveLocation::new(&shared.url));
            }
            self.refill_location(name);
        }
    }

    /// Removes the locations of the datacenters that `before` has and this map lacks. If no complete location remains, the others
    /// keep reading the best of the removed ones until they are filled.
    pub(super) fn drop_removed_locations(&mut self, before: &Self) {
        let names = before.all_datacenters().map(|datacenter| &datacenter.name);
        let removed: Vec<_> = names.filter(|name| self.any_datacenter(name).is_none()).collect();
        let removed = removed.into_iter().filter_map(|name| Some((name, self.archive.remove(name)?)));
        let best = removed.max_by_key(|(name, location)| (!location.filling, before.is_archiving_to(name)));
        let Some((_, best)) = best else { return };
        if self.archive.keys().any(|name| self.has_complete_location(name)) {
            return;
        }
        for location in self.archive.values_mut() {
            if location.filling && location.previous_url.is_none() && location.url != best.url {
                location.previous_url = Some(best.url.clone());
            }
        }
    }

    pub(super) fn validate_locations(&self) -> Result<(), InvalidMap> {
        if self.archive.is_empty() {
            return Ok(());
        }
        if !self.features.allows_version_2() {
            return Err(InvalidLocations::FeatureVersion.into());
        }
        for (name, location) in &self.archive {
            let checked = location.urls().try_for_each(check_location_url);
            checked.map_err(|rule| InvalidLocations::Url(name.clone(), rule))?;
        }
        if let Some(lacking) = self.all_datacenters().find(|own| !self.archive.contains_key(&own.name)) {
            return Err(InvalidLocations::Missing(lacking.name.clone()).into());
        }
        if self.archive.len() > self.all_datacenters().count() + UNUSED_LOCATIONS_MAX {
            return Err(InvalidLocations::TooManyUnused.into());
        }
        Ok(())
    }

    fn is_archiving_to(&self, datacenter: &DatacenterName) -> bool {
        self.any_datacenter(datacenter).is_some_and(|found| !found.lost)
    }

    /// Returns the location that replaces `current`, that of the datacenter `name`.
    fn moved_location(
        &self,
        name: &DatacenterName,
        current: &ArchiveLocation,
        url: &str,
    ) -> Result<ArchiveLocation, ChangeError> {
        let previous_url = if !current.filling || current.previous_url.as_deref() == Some(url) {
            Some(current.url.clone())
        } else if self.archive.keys().any(|other| self.has_complete_location(other)) {
            current.previous_url.clone()
        } else if current.previous_url.is_none() {
            Some(current.url.clone())
        } else {
            return Err(ChangeError::LocationFilling(name.clone()));
        };
        Ok(ArchiveLocation { previous_url, filling: true, ..ArchiveLocation::new(url) })
    }
}

#[cfg(test)]
mod tests;
