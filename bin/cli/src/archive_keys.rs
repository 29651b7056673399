//! The file `archive.key` in the directory of `trunkline certs init`, whose keys encrypt archived messages.

use std::io;
use std::path::{Path, PathBuf};

use trunkline_auth::atomic_file::{self, SECRET};
use trunkline_auth::issue::IssueError;
use trunkline_objects::files::unless_missing;
use trunkline_objects::{Keys, generate_key};

/// The name of the file.
pub const FILE: &str = "archive.key";
/// The subdirectories for the processes that run a store. Each has a copy of the file.
pub const HOLDERS: [&str; 2] = ["message-store", "all"];

/// Returns whether the directory `certs` has a copy of the file.
pub fn exists(certs: &Path) -> bool {
    copies(certs).iter().any(|path| path.exists())
}

/// Creates the file with one key, unless it exists. Restores a copy that is missing.
///
/// # Errors
/// Fails if a copy is invalid or cannot be written, or if the copies differ.
pub fn create_if_missing(certs: &Path) -> Result<(), IssueError> {
    let text = read(&copies(certs))?.unwrap_or_else(generate_key);
    copies(certs).iter().filter(|path| !path.exists()).try_for_each(|path| write(path, &text))
}

/// Checks that the file `new` may replace the file `old`. A rotation keeps a key in each step, so a file without any of the old keys
/// cannot decrypt the archived messages.
///
/// # Errors
/// Also fails if either file exists and is invalid.
pub fn check_replacement(old: &Path, new: &Path) -> Result<(), IssueError> {
    let (Some((_, old_keys)), Some((_, new_keys))) = (read_copy(old)?, read_copy(new)?) else {
        return Ok(());
    };
    if old_keys.iter().any(|key| new_keys.contains(key)) {
        return Ok(());
    }
    Err(IssueError::Invalid(format!(
        "{} has none of the keys in {}, which the archived messages need; copy that file over it",
        new.display(),
        old.display()
    )))
}

/// Appends a new key. Returns the number of keys, and the files. Fails like [`create_if_missing`].
pub(crate) fn add(certs: &Path) -> Result<(usize, Vec<PathBuf>), IssueError> {
    // `trunkline dev` keeps its only copy beside the directory, because it also archives without certificates.
    let of_dev = certs.with_file_name(FILE);
    let files = if !exists(certs) && of_dev.exists() { vec![of_dev] } else { copies(certs).to_vec() };
    let text = read(&files)?.unwrap_or_default() + &generate_key();
    let keys = Keys::parse(text.as_bytes(), &[]).and_then(|keys| keys.encrypt(&[]).map(|_| keys));
    let keys = keys.map_err(|_| {
        IssueError::Invalid(format!(
            "{FILE} has post-quantum keys; append the output of `age-keygen -pq` to it"
        ))
    })?;
    files.iter().try_for_each(|path| write(path, &text))?;
    Ok((keys.recipients().len(), files))
}

fn copies(certs: &Path) -> [PathBuf; 2] {
    HOLDERS.map(|holder| certs.join(holder).join(FILE))
}

/// Returns the text of the copies, or `None` if there is none.
fn read(copies: &[PathBuf]) -> Result<Option<String>, IssueError> {
    let mut found: Option<(&Path, String, Vec<String>)> = None;
    for path in copies {
        let Some((text, keys)) = read_copy(path)? else { continue };
        if let Some((first, ..)) = found.filter(|(.., first_keys)| *first_keys != keys) {
            return Err(IssueError::Invalid(format!(
                "{} and {} have different keys, but all stores need the same; make the files equal",
                first.display(),
                path.display()
            )));
        }
        found = Some((path, text, keys));
    }
    Ok(found.map(|(_, text, _)| text))
}

/// Returns the text and the public keys of one copy, or `None` if it is missing.
fn read_copy(path: &Path) -> Result<Option<(String, Vec<String>)>, IssueError> {
    let text = unless_missing(trunkline_text::read_trimmed_lines(path));
    let Some(text) = text.map_err(file_error("read", path))? else { return Ok(None) };
    let keys = Keys::parse(text.as_bytes(), &[]);
    let keys = keys.map_err(|error| IssueError::Invalid(format!("{} {error}", path.display())))?;
    Ok(Some((text, keys.recipients())))
}

fn write(path: &Path, text: &str) -> Result<(), IssueError> {
    atomic_file::write(path, text.as_bytes(), SECRET).map_err(file_error("write", path))
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IssueError {
    move |error| IssueError::File { action, path: path.to_owned(), error }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn no_command_loses_a_key_or_lets_the_copies_differ() {
        let certs = tempfile::tempdir().unwrap();
        let certs = certs.path();
        HOLDERS.iter().for_each(|holder| fs::create_dir(certs.join(holder)).unwrap());
        let texts = || copies(certs).map(|path| fs::read_to_string(path).unwrap());
        assert!(!exists(certs));
        create_if_missing(certs).unwrap();
        let [first, _] = texts();
        fs::remove_file(&copies(certs)[0]).unwrap();
        create_if_missing(certs).unwrap();
        assert_eq!(texts(), [first.as_str(); 2]);

        fs::write(&copies(certs)[1], first.trim_end().replace('\n', "\r\n")).unwrap();
        assert_eq!(add(certs).unwrap().0, 2);
        let [one, other] = texts();
        assert!(one.starts_with(&first) && one == other);

        fs::write(&copies(certs)[1], &first).unwrap();
        assert!(add(certs).unwrap_err().to_string().contains("have different keys"));
        assert_eq!(texts(), [one, first]);
    }

    #[test]
    fn key_is_added_to_the_file_that_trunkline_dev_uses() {
        let data = tempfile::tempdir().unwrap();
        let (certs, file) = (data.path().join("certs"), data.path().join(FILE));
        fs::write(&file, generate_key()).unwrap();
        assert_eq!(add(&certs).unwrap(), (2, vec![file]));
        assert!(!exists(&certs));
    }
}
