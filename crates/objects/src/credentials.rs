//! The credentials of the archive's locations: those in `archive.credentials-file`, or else those in the environment.
//!
//! ```toml
//! # For every location without a table.
//! AWS_ACCESS_KEY_ID = "…"
//! AWS_SECRET_ACCESS_KEY = "…"
//!
//! # For the location of the datacenter fra, and for any with `?credentials=fra`.
//! [fra]
//! AZURE_STORAGE_ACCOUNT_KEY = "…"
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use toml::{Table, Value};
use trunkline_tls::{File, FileError, Reloading};
use trunkline_types::DatacenterName;

use crate::bucket::{Bucket, Provider, check_variable};
use crate::error::InvalidLocation;
use crate::variables::Variables;

/// The sources of a process's credentials. The file is reloaded when it changes.
#[derive(Debug)]
pub struct Credentials {
    file: Option<Reloading<Tables>>,
    environment: Variables,
}

#[derive(Debug, Default)]
struct Tables {
    top: Variables,
    named: BTreeMap<String, Variables>,
}

impl Credentials {
    /// Loads the file at `path`, if there is one.
    ///
    /// # Errors
    /// Fails if the file is not TOML, or has an unknown name or an invalid value. The error quotes no value.
    pub fn load(path: Option<&Path>, environment: Variables) -> Result<Self, FileError> {
        let load = |path: &Path| Reloading::load(vec![path.to_owned()], |files| parse(&files[0]));
        Ok(Self { file: path.map(load).transpose()?, environment })
    }

    /// Returns whether the file has the table that a URL selects with `?credentials=`.
    pub fn has_table(&self, name: &str) -> bool {
        self.file.as_ref().is_some_and(|file| file.get().named.contains_key(name))
    }

    /// Reads the file, and fails if it has become missing or invalid. [`Self::variables`] then uses its previous contents.
    pub(crate) fn check_file(&self) -> Result<(), InvalidLocation> {
        match self.file.as_ref().map(Reloading::try_reload) {
            Some(Err(error)) => Err(InvalidLocation(format!("archive.credentials-file: {error}"))),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    /// Returns the current variables for `bucket`, the location of `datacenter`. May read the file.
    ///
    /// A table replaces the top of the file. The environment applies if neither has a variable for the bucket's provider.
    pub(crate) fn variables(
        &self,
        datacenter: &DatacenterName,
        bucket: &Bucket,
    ) -> Result<Variables, InvalidLocation> {
        let tables = self.file.as_ref().map(Reloading::fresh).unwrap_or_default();
        let own = match bucket.credentials_table() {
            Some(name) => Some(tables.named.get(name).ok_or_else(|| {
                InvalidLocation(format!(
                    "archive.credentials-file has no table [{name}], which the URL names"
                ))
            })?),
            None => tables.named.get(&datacenter.0),
        };
        let fits = |table: &&Variables| {
            table.iter().any(|(name, _)| Provider::of_variable(name) == Some(bucket.provider()))
        };
        Ok(match own.into_iter().chain([&tables.top]).find(fits) {
            Some(table) => table.with_addresses_of(&self.environment),
            None => self.environment.clone(),
        })
    }
}

fn parse(file: &File) -> Result<Tables, FileError> {
    let text = String::from_utf8_lossy(&file.bytes);
    // The parser's own message quotes the line.
    let entries: Table = text.parse().map_err(|error: toml::de::Error| {
        let start = error.span().map_or(0, |span| span.start);
        let line = trunkline_text::LineIndex::new(&text).line_at(start);
        file.error(format!("is not valid TOML in line {line}; write NAME = \"value\", once for each name"))
    })?;
    let (mut top, mut named) = (Table::new(), BTreeMap::new());
    for (name, value) in entries {
        match value {
            Value::Table(table) => drop(named.insert(name, parse_table(file, table)?)),
            value => drop(top.insert(name, value)),
        }
    }
    Ok(Tables { top: parse_table(file, top)?, named })
}

fn parse_table(file: &File, table: Table) -> Result<Variables, FileError> {
    let mut variables = Vec::new();
    for (name, value) in table {
        let name = name.to_ascii_uppercase();
        if Provider::of_variable(&name).is_none() {
            return Err(file.error(format!(
                "has the unknown name {name}; use those of the environment variables, such as AWS_ACCESS_KEY_ID, \
                 GOOGLE_SERVICE_ACCOUNT_KEY or AZURE_STORAGE_ACCOUNT_KEY"
            )));
        }
        // Without its credentials, a client would use another identity.
        let value = value.as_str().map(str::trim).filter(|value| !value.is_empty());
        let value = value.ok_or_else(|| file.error(format!("needs text in quotes for {name}")))?;
        check_variable(&name, value).map_err(|rule| file.error(format!("is invalid: {name} {rule}")))?;
        variables.push((name, value.to_owned()));
    }
    Ok(variables.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Location;

    fn load(text: &str) -> Result<Credentials, FileError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        let environment = [("AWS_SESSION_TOKEN", "env"), ("AWS_REGION", "env")];
        Credentials::load(Some(file.path()), environment.into_iter().collect())
    }

    fn select(credentials: &Credentials, datacenter: &str, url: &str) -> Result<String, InvalidLocation> {
        let Ok(Location::Bucket(bucket)) = Location::parse(url) else { panic!("{url} is no bucket") };
        let variables = credentials.variables(&datacenter.into(), &bucket)?;
        Ok(Vec::from_iter(variables.iter().map(|(name, value)| format!("{name}={value}"))).join(" "))
    }

    #[test]
    fn each_location_gets_the_credentials_of_one_source() {
        let text = "\u{feff}AWS_ACCESS_KEY_ID = 'top'\r\nAWS_TOKEN = 'top'\r\n[fra]\r\naws_access_key_id = ' fra '\r\n\
                    [ams]\r\nAZURE_STORAGE_TOKEN = 'ams'\r\n";
        let credentials = load(text).unwrap();
        let top = "AWS_ACCESS_KEY_ID=top AWS_REGION=env AWS_TOKEN=top";
        for (datacenter, url, expected) in [
            ("lon", "s3://a", top),
            ("fra", "s3://a", "AWS_ACCESS_KEY_ID=fra AWS_REGION=env"),
            ("lon", "s3://a?credentials=fra", "AWS_ACCESS_KEY_ID=fra AWS_REGION=env"),
            ("ams", "s3://a", top),
            ("ams", "az://a", "AWS_REGION=env AZURE_STORAGE_TOKEN=ams"),
            ("fra", "gs://a", "AWS_REGION=env AWS_SESSION_TOKEN=env"),
        ] {
            assert_eq!(select(&credentials, datacenter, url).unwrap(), expected, "{datacenter} {url}");
        }
        let error = select(&credentials, "fra", "s3://a?credentials=old").unwrap_err();
        assert!(error.0.contains("no table [old]"), "{error}");
    }

    #[test]
    fn mistakes_are_named_without_values() {
        for (text, cause) in [
            ("\nAWS_SECRET_ACCESS_KEY=hunter2", "TOML in line 2"),
            ("[fra]\nsecret-key = 'hunter2'", "unknown name SECRET-KEY"),
            ("AWS_SECRET_KEY = 'hunter2'", "unknown name AWS_SECRET_KEY"),
            ("AWS_SECRET_ACCESS_KEY = ['hunter2']", "text in quotes for AWS_SECRET_ACCESS_KEY"),
            ("AWS_SECRET_ACCESS_KEY = ''", "text in quotes"),
            ("AWS_TOKEN = \"hunter2\\nmore\"", "AWS_TOKEN must be one line"),
        ] {
            let error = load(text).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{error}");
        }
        assert!(!format!("{:?}", load("AWS_TOKEN = 'hunter2'")).contains("hunter2"));
    }
}
