//! Parses the URL or the path of a location.

use std::path::PathBuf;

use url::Url;

use crate::bucket::{Bucket, Provider};
use crate::error::InvalidLocation;

/// A place for objects.
#[derive(Clone, Debug)]
pub enum Location {
    /// A directory. The path can be relative.
    Directory(PathBuf),
    /// A prefix in an object store.
    Bucket(Bucket),
}

impl Location {
    /// Parses a path, or a URL with the scheme `s3`, `gs`, `az` or `file`.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or has a password or an unknown option.
    pub fn parse(text: &str) -> Result<Self, InvalidLocation> {
        let invalid = |problem: &str| Err(InvalidLocation(problem.to_owned()));
        if text.is_empty() {
            return invalid("the path is empty");
        } else if !text.contains("://") {
            return Ok(Self::Directory(text.into()));
        }
        let url = Url::parse(text).map_err(|error| InvalidLocation(error.to_string()))?;
        let provider = match url.scheme() {
            "s3" => Provider::S3,
            "gs" => Provider::Google,
            "az" => Provider::Azure,
            "file" if url.query().is_some() => return invalid("a file URL has no options"),
            "file" => match url.to_file_path() {
                Ok(path) => return Ok(Self::Directory(path)),
                Err(()) => return invalid("a file URL starts with file:///"),
            },
            scheme => return invalid(&format!("the scheme {scheme} is not supported")),
        };
        Bucket::parse(provider, url).map(Self::Bucket)
    }

    /// Returns a text that [`Self::parse`] may have rejected, without the parts that can be secret.
    pub fn redact(text: &str) -> String {
        let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
        // A password can contain a question mark, and a query an at sign.
        let start = rest.rfind('@').map_or(0, |at| at + 1);
        let end = rest.find('?').unwrap_or(rest.len());
        format!("{scheme}://{}", rest.get(start..end).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_file_urls_are_directories() {
        for (text, expected) in [("a/b?c", "a/b?c"), ("/a b", "/a b"), ("file:///a%20b", "/a b")] {
            let location = Location::parse(text).unwrap();
            assert!(matches!(&location, Location::Directory(path) if *path == *expected), "{location:?}");
        }
    }

    #[test]
    fn mistakes_are_named_without_secrets() {
        for (text, cause) in [
            ("", "empty"),
            ("ftp://host/a", "the scheme ftp"),
            ("memory:///", "the scheme memory"),
            ("file://relative/path", "file:///"),
            ("file:///a?region=b", "no options"),
            ("s3://", "bucket"),
            ("s3://a%20b/c", "bucket"),
            ("s3://bucket:9000/a", "the option endpoint"),
            ("s3://id:hunter2@bucket/a", "user name or password"),
            ("s3://id:hun?ter2@bucket/a", "port"),
            ("s3://bucket/a?zone=b", "\"zone\" is unknown; s3:// has region, endpoint"),
            ("s3://bucket/a?secret_access_key=hunter2", "\"secret_access_key\" is unknown"),
            ("s3://bucket/a?hunter2", "NAME=VALUE"),
            ("s3://bucket/a?region=a&region=b", "region is given twice"),
            ("s3://bucket/a?region=a%0Ab", "region must"),
            ("s3://bucket/a?virtual-hosted=maybe", "true or false"),
            ("s3://bucket/a?endpoint=minio:9000", "https://"),
            ("s3://bucket/a?endpoint=https://id:hunter2@host", "endpoint must"),
            ("gs://bucket/a?region=b", "\"region\" is unknown"),
            ("az://bucket/a?sig=hunter2", "\"sig\" is unknown"),
        ] {
            let message = format!("{}: {}", Location::redact(text), Location::parse(text).unwrap_err());
            assert!(message.contains(cause) && !message.contains("ter2"), "{text}: {message}");
        }
    }
}
