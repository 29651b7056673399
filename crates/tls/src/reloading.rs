//! A value that is parsed from files, and parsed again when their contents change.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;
use std::{fmt, fs};

use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_types::MutexExt as _;

/// The time between two checks for changed files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum size of a file. A bundle of all public CAs has about 250 KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A file that cannot be read, or whose contents are invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{} {problem}", path.display())]
pub struct FileError {
    /// The path of the file.
    pub path: PathBuf,
    /// The rest of a sentence that starts with the path, such as "contains no certificate".
    pub problem: String,
}

/// The path and the contents of a file. `Debug` omits the contents, because they may be secret.
#[derive(PartialEq, Eq)]
pub struct File {
    /// The path of the file.
    pub path: PathBuf,
    /// The contents of the file, as [`trunkline_text::to_trimmed_lines`] returns them.
    pub bytes: Vec<u8>,
}

impl File {
    fn read(path: &Path) -> Result<Self, FileError> {
        let error = |problem: String| FileError { path: path.to_owned(), problem };
        let unreadable = |cause| error(format!("cannot be read: {cause}"));
        let mut bytes = Vec::new();
        let file = fs::File::open(path).map_err(unreadable)?;
        if file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)? as u64 > FILE_BYTES_MAX
        {
            return Err(error(format!("is larger than {FILE_BYTES_MAX} bytes")));
        }
        let text = trunkline_text::to_trimmed_lines(&bytes).map_err(unreadable)?;
        Ok(Self { path: path.to_owned(), bytes: text.into_bytes() })
    }

    /// Returns an error whose message is the path followed by `problem`.
    pub fn error(&self, problem: impl Into<String>) -> FileError {
        FileError { path: self.path.clone(), problem: problem.into() }
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

type Parse<T> = dyn Fn(&[File]) -> Result<T, FileError> + Send + Sync;

/// A value that is parsed from a set of small files, and replaced when they change.
///
/// Every check opens the paths again and compares contents, not modification times. It therefore notices a rename, a
/// write in place, and the symbolic link that Kubernetes swaps to update a Secret. The previous value stays in use
/// while the set is invalid, for example after a certificate was replaced and before its key is.
pub struct Reloading<T> {
    paths: Vec<PathBuf>,
    parse: Box<Parse<T>>,
    value: RwLock<Arc<T>>,
    last_check: Mutex<Check>,
    changed: watch::Sender<()>,
    failures: AtomicU64,
}

struct Check {
    at: Instant,
    /// The files from which the current value was parsed.
    files: Vec<File>,
    /// The error of the check, kept so that it is logged only once.
    error: Option<FileError>,
}

impl<T> Reloading<T> {
    /// Reads the files, and passes them to `parse` in the order of `paths`.
    ///
    /// # Errors
    /// Fails if a file cannot be read, is not text or exceeds 4 MiB, or if `parse` fails.
    pub fn load(
        paths: Vec<PathBuf>,
        parse: impl Fn(&[File]) -> Result<T, FileError> + Send + Sync + 'static,
    ) -> Result<Self, FileError> {
        let files = read_all(&paths)?;
        Ok(Self {
            paths,
            value: RwLock::new(Arc::new(parse(&files)?)),
            parse: Box::new(parse),
            last_check: Mutex::new(Check { at: Instant::now(), files, error: None }),
            changed: watch::Sender::new(()),
            failures: AtomicU64::new(0),
        })
    }

    /// Returns the current value without reading the files.
    pub fn get(&self) -> Arc<T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current value. Reads the files first if the last check is older than [`RELOAD_INTERVAL`], so the
    /// caller needs no background task.
    pub fn fresh(&self) -> Arc<T> {
        if let Ok(mut check) = self.last_check.try_lock()
            && check.at.elapsed() >= RELOAD_INTERVAL
        {
            let _ = self.check(&mut check);
        }
        self.get()
    }

    /// Reads the files, and returns whether the value was replaced. An error is counted and logged.
    pub fn reload(&self) -> bool {
        self.try_reload().unwrap_or(false)
    }

    /// Like [`Self::reload`], and also returns the error.
    ///
    /// # Errors
    /// As [`Self::load`]. The previous value stays in use.
    pub fn try_reload(&self) -> Result<bool, FileError> {
        self.check(&mut self.last_check.locked())
    }

    /// Returns a receiver that is notified after the value was replaced.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Notifies the receivers of [`Self::changes`], although the value is the same.
    pub(crate) fn notify(&self) {
        self.changed.send_replace(());
    }

    /// Returns the number of checks that have failed. It keeps rising while the files are invalid.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    fn check(&self, check: &mut Check) -> Result<bool, FileError> {
        check.at = Instant::now();
        let result = self.replace_if_changed(&mut check.files);
        if let Err(error) = &result {
            self.failures.fetch_add(1, Ordering::Relaxed);
            if check.error.as_ref() != Some(error) {
                tracing::warn!(%error, "reload failed; the previous contents stay in use");
            }
        }
        check.error = result.clone().err();
        result
    }

    fn replace_if_changed(&self, previous: &mut Vec<File>) -> Result<bool, FileError> {
        let files = read_all(&self.paths)?;
        if files == *previous {
            return Ok(false);
        }
        let value = Arc::new((self.parse)(&files)?);
        *self.value.write().unwrap_or_else(PoisonError::into_inner) = value;
        *previous = files;
        self.changed.send_replace(());
        tracing::info!(files = ?self.paths, "reloaded");
        Ok(true)
    }
}

fn read_all(paths: &[PathBuf]) -> Result<Vec<File>, FileError> {
    paths.iter().map(|path| File::read(path)).collect()
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloading").field(&self.paths).finish()
    }
}
