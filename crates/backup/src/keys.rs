//! Reads the keys that the command line names.

use std::path::Path;

use trunkline_objects::{InvalidKeys, Keys};

use crate::error::Error;

/// Reads a file that `age-keygen` has written. Objects are encrypted to its keys and to `further_recipients`.
///
/// # Errors
/// [`Error::InvalidKey`]. Its text quotes neither the arguments nor the file, because they may contain a secret key.
pub fn read_keys(file: &Path, further_recipients: &[String]) -> Result<Keys, Error> {
    let content = trunkline_text::read_trimmed_lines(file)
        .map_err(|error| Error::InvalidKey(format!("cannot read --key-file: {error}")))?;
    Ok(Keys::parse(content.as_bytes(), further_recipients)?)
}

impl From<InvalidKeys> for Error {
    fn from(error: InvalidKeys) -> Self {
        let subject = match error {
            InvalidKeys::File => "--key-file",
            InvalidKeys::Recipient => "--recipient",
            InvalidKeys::Mixed => "the keys and recipients",
        };
        Self::InvalidKey(format!("{subject} {error}"))
    }
}
