//! The archive of `trunkline dev`: its locations, and the key in the data directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use trunkline_objects::{check_archive_location, files, generate_key};
use trunkline_types::DatacenterName;

use crate::environment::archive::Archive;
use crate::startup_error::StartupError;

/// One directory for all datacenters, because they share a disk anyway.
const DEFAULT_LOCATION: &str = "./archive";
const NONE: &str = "none";

/// Returns the location of each datacenter, given the values of `--archive`. No error quotes a value, which may have a secret.
pub(super) fn locations(
    flags: &[String],
    datacenters: &[DatacenterName],
) -> Result<BTreeMap<DatacenterName, String>, StartupError> {
    let invalid = |problem: &str| StartupError::new(format!("--archive: {problem}"));
    if flags == [NONE] {
        return Ok(BTreeMap::new());
    }
    let (mut locations, mut default) = (BTreeMap::new(), None);
    for flag in flags {
        let named = flag.split_once('=').filter(|(name, _)| !name.contains([':', '/']));
        let url = named.map_or(flag.as_str(), |(_, url)| url);
        check_archive_location(url).map_err(|error| invalid(&error.to_string()))?;
        let earlier = match named {
            _ if url == NONE => {
                return Err(invalid("none applies to the whole cluster, so it must be the only value"));
            }
            Some((name, _)) if !datacenters.contains(&name.into()) => {
                return Err(invalid(&format!("{name:?} is not a datacenter")));
            }
            Some((name, _)) => locations.insert(name.into(), url.to_owned()),
            None => default.replace(url.to_owned()),
        };
        if earlier.is_some() {
            return Err(invalid("a datacenter has two locations; write each as DATACENTER=URL"));
        }
    }
    let default = default.unwrap_or_else(|| DEFAULT_LOCATION.to_owned());
    for datacenter in datacenters {
        locations.entry(datacenter.clone()).or_insert_with(|| default.clone());
    }
    Ok(locations)
}

/// Returns the section `[archive]`. Creates the key in the directory `data`, unless it exists.
pub(super) fn prepare(data: &Path, credentials_file: Option<PathBuf>) -> Result<Archive, StartupError> {
    let (key, objects) = (data.join("archive.key"), data.join(DEFAULT_LOCATION));
    if !key.exists() {
        if objects.exists() {
            return Err(StartupError::new(format!(
                "{} is missing, and no other key decrypts the archived messages; restore it, or use another --data",
                key.display()
            )));
        }
        let created = std::path::absolute(&key).and_then(|key| {
            fs::create_dir_all(data)?;
            files::create_new(&key, generate_key().as_bytes())
        });
        created.map_err(|error| StartupError::from(error).with_prefix(&key.display().to_string()))?;
    }
    Ok(Archive { key_file: Some(key), credentials_file })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Result<String, StartupError> {
        let flags = Vec::from_iter(flags.split_whitespace().map(str::to_owned));
        let locations = locations(&flags, &["a".into(), "b".into()])?;
        Ok(Vec::from_iter(locations.into_values()).join(" "))
    }

    #[test]
    fn flags_select_the_locations() {
        for (flags, expected) in [
            ("", "./archive ./archive"),
            ("none", ""),
            ("b=/mnt", "./archive /mnt"),
            ("a=gs://a s3://b?region=c", "gs://a s3://b?region=c"),
        ] {
            assert_eq!(parse(flags).unwrap(), expected);
        }
        for flags in ["none a=/b", "a=none", "c=/d", "/a /b", "a=/a a=/b", "s3://a?secret=hunter2", "a="] {
            assert!(!parse(flags).unwrap_err().to_string().contains("hunter2"), "{flags}");
        }
    }

    #[tokio::test]
    async fn moved_data_directory_has_its_objects_and_their_key() {
        let root = tempfile::tempdir().unwrap();
        let [first, moved] = ["first", "moved"].map(|name| root.path().join(name));
        let open = |data: &Path| {
            let ports = prepare(data, None)?.load(data, &trunkline_storage::Options::default())?;
            Ok::<_, StartupError>((ports.stores.open(&"nyc".into(), DEFAULT_LOCATION).unwrap(), ports.keys))
        };
        let (store, keys) = open(&first).unwrap();
        let (key, encrypted) = keys.generate().unwrap();
        store.put("a".to_owned(), vec![encrypted]).await.unwrap();

        fs::rename(&first, &moved).unwrap();
        let (store, keys) = open(&moved).unwrap();
        assert_eq!(keys.decrypt(&store.get("a".to_owned(), None).await.unwrap()).unwrap().0, key.0);

        fs::remove_file(moved.join("archive.key")).unwrap();
        assert!(open(&moved).unwrap_err().to_string().contains("archive.key is missing"));
    }
}
