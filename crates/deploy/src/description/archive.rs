//! The archive locations of a description.

use std::collections::BTreeMap;
use std::path::Component;

use trunkline_objects::{Location, check_archive_location};
use trunkline_types::DatacenterName;

use super::Problem;
use super::format::Description;

impl Description {
    /// Returns the location of each datacenter, or none if the cluster does not archive.
    pub(super) fn locations(&self) -> Result<BTreeMap<DatacenterName, String>, Problem> {
        let mut locations = BTreeMap::new();
        let archives = self.archive.is_some() || self.active().any(|entry| entry.archive.is_some());
        if !archives && self.archive_credentials.is_some() {
            return Err(Problem::new(
                "archive-credentials",
                "archive-credentials needs a location in `archive`",
            ));
        }
        for (index, entry) in
            self.datacenters.iter().enumerate().filter(|(_, entry)| archives && !entry.removed)
        {
            let own_key = format!("datacenters.{index}.archive");
            let (key, url) = match (&entry.archive, &self.archive) {
                (Some(url), _) => (own_key.as_str(), url),
                (None, Some(url)) => ("archive", url),
                (None, None) => {
                    let message =
                        format!("{} needs `archive`, because another datacenter has it", entry.name);
                    return Err(Problem::new(own_key, message));
                }
            };
            self.check_location(url).map_err(|cause| Problem::new(key, format!("archive: {cause}")))?;
            locations.insert(DatacenterName(entry.name.clone()), url.clone());
        }
        Ok(locations)
    }

    /// Returns whether the stores have a credentials file, including one that the operator distributes.
    fn has_credentials_file(&self) -> bool {
        let mut sections =
            self.role_config.values().chain([&self.config]).filter_map(|all| all.get("archive"));
        self.archive_credentials.is_some()
            || sections.any(|section| section.contains_key("credentials-file"))
            || self
                .helm_values
                .get("archive")
                .is_some_and(|values| values.get("credentialsSecretName").is_some())
    }

    fn check_location(&self, url: &str) -> Result<(), String> {
        let location = check_archive_location(url).map_err(|error| error.to_string())?;
        let path = match location {
            Location::Directory(path) => path,
            Location::Bucket(bucket)
                if bucket.credentials_table().is_some() && !self.has_credentials_file() =>
            {
                return Err(
                    "the option credentials names a table in a file; set `archive-credentials`".to_owned()
                );
            }
            Location::Bucket(_) => return Ok(()),
        };
        if self.has_containers() {
            return Err("containers share no directory; use a URL with s3://, gs:// or az://".to_owned());
        }
        // The path becomes part of a unit.
        if !path.to_string_lossy().chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
            return Err(
                "a directory must have only letters, digits, dots, hyphens and underscores".to_owned()
            );
        }
        let is_process = |name: &str| {
            self.active().any(|entry| {
                let machines = entry.machines(self.platform, u16::MAX);
                machines.iter().flat_map(|machine| &machine.processes).any(|process| process.name == name)
            })
        };
        match Vec::from_iter(path.components())[..] {
            [Component::RootDir, _, ..] if !path.components().any(|part| part == Component::ParentDir) => {
                Ok(())
            }
            [Component::ParentDir, Component::Normal(name)] if is_process(&name.to_string_lossy()) => {
                Err(format!("{url} is the data directory of a process; choose another name"))
            }
            [Component::ParentDir, Component::Normal(_)] => Ok(()),
            _ => Err("a directory must be absolute, or next to the data directories, such as \"../archive\""
                .to_owned()),
        }
    }
}
