//! Encrypts and decrypts in the [age](https://age-encryption.org/v1) format.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::{Decryptor, Encryptor, Identity, IdentityFile, Recipient};
use thiserror::Error;

/// The start of every age file.
pub const AGE_PREFIX: &[u8] = b"age-encryption.org/";

/// Public keys, by their text form.
type Recipients = BTreeMap<String, Arc<dyn Recipient + Send + Sync>>;

/// The reason why keys are unusable. It quotes no input, because that may be a secret key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum InvalidKeys {
    /// The key file is empty, or has a line that is neither a secret key nor a comment.
    #[error("must contain secret keys, as `age-keygen` writes them")]
    File,
    /// A recipient is no public key.
    #[error("must be a public key, as `age-keygen -y` prints it")]
    Recipient,
    /// age does not encrypt to both kinds of keys at once.
    #[error("must be all post-quantum or all X25519")]
    Mixed,
}

/// The secret keys that decrypt the objects of a location, and the public keys to which new objects are encrypted.
#[derive(Clone)]
pub struct Keys {
    identities: Arc<[Box<dyn Identity + Send + Sync>]>,
    recipients: Recipients,
}

impl Keys {
    /// Parses the lines of a file that `age-keygen` has written. Objects are encrypted to its keys and to `further_recipients`.
    ///
    /// # Errors
    /// [`InvalidKeys::File`] or [`InvalidKeys::Recipient`].
    pub fn parse(content: &[u8], further_recipients: &[String]) -> Result<Self, InvalidKeys> {
        let file = IdentityFile::from_buffer(content).map_err(|_| InvalidKeys::File)?;
        let mut own = Vec::new();
        file.write_recipients_file(&mut own).map_err(|_| InvalidKeys::File)?;
        let mut recipients: Vec<String> = String::from_utf8_lossy(&own).lines().map(str::to_owned).collect();
        recipients.extend_from_slice(further_recipients);
        let identities = file.into_identities().map_err(|_| InvalidKeys::File)?;
        Self { identities: identities.into(), recipients: Recipients::new() }.with_recipients(&recipients)
    }

    /// Returns the same secret keys, with exactly these recipients.
    ///
    /// # Errors
    /// [`InvalidKeys::Recipient`].
    pub fn with_recipients(&self, recipients: &[String]) -> Result<Self, InvalidKeys> {
        let parsed: Option<Recipients> =
            recipients.iter().map(|text| Some((text.clone(), parse_recipient(text)?))).collect();
        Ok(Self {
            identities: Arc::clone(&self.identities),
            recipients: parsed.ok_or(InvalidKeys::Recipient)?,
        })
    }

    /// Returns the recipients in their text form, sorted.
    pub fn recipients(&self) -> Vec<String> {
        self.recipients.keys().cloned().collect()
    }

    /// Returns an age file. The result differs in each call.
    ///
    /// # Errors
    /// [`InvalidKeys::Mixed`].
    pub fn encrypt(&self, content: &[u8]) -> Result<Vec<u8>, InvalidKeys> {
        let recipients = self.recipients.values().map(|recipient| &**recipient as &dyn Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(|_| InvalidKeys::Mixed)?;
        // With room for the header, and for 16 bytes per chunk of 64 KiB.
        let output = Vec::with_capacity(content.len() + content.len() / 4_096 + 8_192);
        let written = encryptor.wrap_output(output).and_then(|mut writer| {
            writer.write_all(content)?;
            writer.finish()
        });
        Ok(written.expect("a write to memory succeeds"))
    }

    /// Returns the content of an age file, or `None` if it is damaged or encrypted to other keys.
    pub fn decrypt(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let identities = self.identities.iter().map(|identity| &**identity as &dyn Identity);
        let mut reader = Decryptor::new_buffered(stored).ok()?.decrypt(identities).ok()?;
        let mut content = Vec::with_capacity(stored.len());
        reader.read_to_end(&mut content).ok()?;
        Some(content)
    }
}

/// Returns the lines of a key file with one new key.
#[expect(
    deprecated,
    reason = "the key can then share a file with those that `age-keygen` creates by default"
)]
pub fn generate_key() -> String {
    let key = age::x25519::Identity::generate();
    format!("# public key: {}\n{}\n", key.to_public(), key.to_string().expose_secret())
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
