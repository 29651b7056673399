//! Encrypts and decrypts objects in the [age](https://age-encryption.org/v1) format.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;

use age::{Decryptor, Encryptor, Identity, IdentityFile, Recipient};

use crate::error::Error;

/// The start of every age file.
pub(crate) const AGE_PREFIX: &[u8] = b"age-encryption.org/";

/// Public keys, by their text form.
type Recipients = BTreeMap<String, Arc<dyn Recipient + Send + Sync>>;

/// The secret keys that decrypt the objects of a location, and the public keys to which new objects are encrypted.
#[derive(Clone)]
pub struct Keys {
    identities: Arc<[Box<dyn Identity + Send + Sync>]>,
    recipients: Recipients,
}

impl Keys {
    /// Reads a file that `age-keygen` has written. Objects are encrypted to its keys and to `further_recipients`.
    ///
    /// # Errors
    /// [`Error::InvalidKey`]. Its text quotes neither the arguments nor the file, because they may contain a secret key.
    pub fn read(file: &Path, further_recipients: &[String]) -> Result<Self, Error> {
        let content = trunkline_text::read_trimmed_lines(file)
            .map_err(|error| Error::InvalidKey(format!("cannot read --key-file: {error}")))?;
        Self::parse(content.as_bytes(), further_recipients)
    }

    pub(crate) fn parse(content: &[u8], further_recipients: &[String]) -> Result<Self, Error> {
        let invalid = || {
            Error::InvalidKey("--key-file must contain secret keys, as `age-keygen` writes them".to_owned())
        };
        let file = IdentityFile::from_buffer(content).map_err(|_| invalid())?;
        let mut own = Vec::new();
        file.write_recipients_file(&mut own).map_err(|_| invalid())?;
        let mut recipients: Vec<String> = String::from_utf8_lossy(&own).lines().map(str::to_owned).collect();
        recipients.extend_from_slice(further_recipients);
        let identities = file.into_identities().map_err(|_| invalid())?;
        Self { identities: identities.into(), recipients: Recipients::new() }.with_recipients(&recipients)
    }

    /// Returns the same secret keys, with exactly these recipients.
    pub(crate) fn with_recipients(&self, recipients: &[String]) -> Result<Self, Error> {
        let parsed: Option<Recipients> =
            recipients.iter().map(|text| Some((text.clone(), parse_recipient(text)?))).collect();
        let recipients = parsed.ok_or_else(|| {
            Error::InvalidKey("--recipient must be a public key, as `age-keygen -y` prints it".to_owned())
        })?;
        Ok(Self { identities: Arc::clone(&self.identities), recipients })
    }

    /// Returns the recipients in their text form, sorted.
    pub(crate) fn recipients(&self) -> Vec<String> {
        self.recipients.keys().cloned().collect()
    }

    /// Returns an age file. The result differs in each call.
    pub(crate) fn encrypt(&self, content: &[u8]) -> Result<Vec<u8>, Error> {
        let recipients = self.recipients.values().map(|recipient| &**recipient as &dyn Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(|_| {
            Error::InvalidKey("the keys and recipients must be all post-quantum or all X25519".to_owned())
        })?;
        // With room for the header, and for 16 bytes per chunk of 64 KiB.
        let output = Vec::with_capacity(content.len() + content.len() / 4_096 + 8_192);
        let mut writer = encryptor.wrap_output(output)?;
        writer.write_all(content)?;
        Ok(writer.finish()?)
    }

    /// Returns the content of an age file, or `None` if it is damaged or encrypted to other keys.
    pub(crate) fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let identities = self.identities.iter().map(|identity| &**identity as &dyn Identity);
        let mut reader = Decryptor::new_buffered(stored).ok()?.decrypt(identities).ok()?;
        let mut content = Vec::with_capacity(stored.len());
        reader.read_to_end(&mut content).ok()?;
        Some(content)
    }
}

#[expect(deprecated, reason = "`age-keygen` creates X25519 keys by default")]
fn parse_recipient(text: &str) -> Option<Arc<dyn Recipient + Send + Sync>> {
    if let Ok(recipient) = text.parse::<age::x25519::Recipient>() {
        return Some(Arc::new(recipient));
    }
    let recipient: age::pq::Recipient = text.parse().ok()?;
    Some(Arc::new(recipient))
}

/// Omits the secret keys.
impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keys").field(&self.recipients()).finish()
    }
}
