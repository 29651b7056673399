//! The format of a profile's file.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use toml::Spanned;
use trunkline_client::{Endpoints, InvalidEndpoints};

use crate::failure::Failure;
use crate::files::{Output, file_error};

/// The addresses and credentials of a cluster. In a file, relative paths start at the file's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Profile {
    /// The client addresses, each as `[DATACENTER=]HOST:PORT`. There must be one, because commands would otherwise send
    /// the credentials to the default addresses.
    pub endpoints: Vec<String>,
    /// The admin addresses, each as `HOST:PORT`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub admin: Vec<String>,
    /// The path of the CA certificates.
    pub ca: Option<String>,
    /// The path of a file with a bearer token.
    pub token_file: Option<String>,
    /// The path of a client or operator certificate.
    pub cert: Option<String>,
    /// The path of that certificate's private key.
    pub cert_key: Option<String>,
}

/// The reason why the value of one key is invalid.
#[derive(Debug)]
pub(super) struct Mistake {
    pub(super) key: &'static str,
    pub(super) problem: String,
}

impl Profile {
    /// Returns the text of the profile's file.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("strings and lists of strings are valid TOML")
    }

    /// Returns the key and the path of each file that the profile names.
    pub(super) fn files(&self) -> impl Iterator<Item = (&'static str, &str)> {
        [
            ("ca", &self.ca),
            ("token-file", &self.token_file),
            ("cert", &self.cert),
            ("cert-key", &self.cert_key),
        ]
        .into_iter()
        .filter_map(|(key, path)| Some((key, path.as_deref()?)))
    }

    /// Returns the profile with its relative paths appended to `directory`.
    pub(super) fn resolve(&self, directory: &Path) -> Self {
        let join =
            |path: &Option<String>| path.as_ref().map(|path| directory.join(path).display().to_string());
        let [ca, token_file, cert, cert_key] =
            [&self.ca, &self.token_file, &self.cert, &self.cert_key].map(join);
        Self { ca, token_file, cert, cert_key, ..self.clone() }
    }

    /// Checks the values, without reading the files that they name.
    pub(super) fn validate(&self) -> Result<(), Mistake> {
        let mistake = |key, problem: &str| Err(Mistake { key, problem: problem.to_owned() });
        match self.endpoints.join(",").parse::<Endpoints>() {
            Ok(_) => {}
            Err(InvalidEndpoints::Empty) => {
                return mistake(
                    "endpoints",
                    "a profile needs at least one, such as \"fra=fra.example.com:7101\"",
                );
            }
            Err(error) => return mistake("endpoints", &error.to_string()),
        }
        for address in &self.admin {
            match address.parse::<Endpoints>() {
                Ok(_) if !address.contains(['=', ',']) => {}
                Err(error @ InvalidEndpoints::Url(_)) => return mistake("admin", &error.to_string()),
                _ => return mistake("admin", &format!("{address:?} is not HOST:PORT")),
            }
        }
        for (key, path) in self.files() {
            if path.is_empty() {
                return mistake(key, "the path is empty");
            }
            // Other errors quote the path. These are the starts of a JSON Web Token and of PEM.
            if ["eyJ", "Bearer ", "-----"].iter().any(|start| path.trim_start().starts_with(start)) {
                return mistake(key, "must be the path of a file, and not its content");
            }
        }
        match (&self.cert, &self.cert_key) {
            (Some(_), None) => mistake("cert", "a certificate needs cert-key too"),
            (None, Some(_)) => mistake("cert-key", "a private key needs cert too"),
            _ => Ok(()),
        }
    }
}

/// A valid profile that was read from a file.
#[derive(Debug)]
pub(super) struct ProfileFile {
    /// The absolute path, after following symbolic links.
    path: PathBuf,
    written: Profile,
    /// The line of each key, from 1.
    lines: BTreeMap<String, usize>,
}

impl ProfileFile {
    /// Reads and validates the file at `path`.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let unreadable = |error: io::Error| Failure::Usage(format!("{}: {error}", path.display()));
        let path = fs::canonicalize(path).map_err(unreadable)?;
        let text = trunkline_text::read_to_string(&path).map_err(unreadable)?;
        let index = trunkline_text::LineIndex::new(&text);
        // The error's own text quotes the line, into which a token may have been pasted.
        let malformed = |error: toml::de::Error| {
            invalid(&path, error.span().map(|span| index.line_at(span.start)), error.message())
        };
        let values: BTreeMap<String, Spanned<toml::Value>> = toml::from_str(&text).map_err(malformed)?;
        for (key, value) in &values {
            if let Some(expected) = expected_type(key, value.get_ref()) {
                return Err(invalid(
                    &path,
                    Some(index.line_at(value.span().start)),
                    &format!("{key}: must be {expected}"),
                ));
            }
        }
        let written = toml::from_str(&text).map_err(malformed)?;
        let lines = values.into_iter().map(|(key, value)| (key, index.line_at(value.span().start))).collect();
        let file = Self { path, written, lines };
        file.written.validate().map_err(|mistake| file.error(&mistake))?;
        Ok(file)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the profile as it is in the file.
    pub(super) fn written(&self) -> &Profile {
        &self.written
    }

    /// Returns the profile with absolute paths.
    pub(super) fn resolved(&self) -> Profile {
        self.written.resolve(self.path.parent().expect("a file is in a directory"))
    }

    /// Returns an error for each file that the profile names and that is missing, by its key.
    pub(super) fn missing_files(&self) -> BTreeMap<&'static str, Failure> {
        let mut missing = BTreeMap::new();
        for (key, path) in self.resolved().files() {
            if let Err(error) = fs::metadata(path) {
                missing.insert(key, self.error(&Mistake { key, problem: format!("{path}: {error}") }));
            }
        }
        missing
    }

    fn error(&self, Mistake { key, problem }: &Mistake) -> Failure {
        invalid(&self.path, self.lines.get(*key).copied(), &format!("{key}: {problem}"))
    }
}

/// Describes the type that `key` needs, if `value` has another.
fn expected_type(key: &str, value: &toml::Value) -> Option<&'static str> {
    let is_list = value.as_array().is_some_and(|list| list.iter().all(toml::Value::is_str));
    match key {
        "endpoints" | "admin" if !is_list => Some("a list of addresses, such as [\"HOST:PORT\"]"),
        "ca" | "token-file" | "cert" | "cert-key" if !value.is_str() => Some("a path in quotes"),
        _ => None,
    }
}

fn invalid(path: &Path, line: Option<usize>, problem: &str) -> Failure {
    let line = line.map(|line| format!(", line {line}")).unwrap_or_default();
    Failure::Usage(format!("{}{line}: {}", path.display(), problem.trim_end()))
}

/// Atomically replaces the file at `path`, or the one that it links to. Only its owner can read the new one.
pub(super) fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let write = || {
        let output = Output::create(&path)?;
        output.file().write_all(text.as_bytes())?;
        output.finish()
    };
    write().map_err(|error| file_error(&path, &error))
}
