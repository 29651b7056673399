//! Encrypts and authenticates the parts of an object with AES-256-GCM.
//!
//! Each object has its own random key, so the number of a part can be its nonce. The last part is the *footer*:
//!
//! | bytes | content |
//! |---|---|
//! | any | the encrypted content, with its tag |
//! | any | the object's key, encrypted by the [`KeyRing`] |
//! | 4 + 4 | the sizes of these two, big-endian |
//! | 4 | [`MAGIC`] |

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::{BufMut as _, Bytes};
use thiserror::Error;
use trunkline_ports::objects::{KeyError, KeyRing, ObjectKey};

/// The bytes that encryption adds to a part.
pub(super) const TAG_BYTES: usize = 16;
/// Ends every object. The digit is the version of the format.
const MAGIC: [u8; 4] = *b"TLO1";
/// The number of the part in the footer.
const FOOTER_PART: u64 = u64::MAX;

/// The reason why the bytes of an object cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum DecodeError {
    /// The named part differs from what was written. Another location may have it intact.
    #[error("its {0} is damaged")]
    Damaged(&'static str),
    /// This store lacks the key.
    #[error(transparent)]
    Key(#[from] KeyError),
}

/// Encrypts and decrypts the parts of one object.
#[derive(Debug)]
pub(crate) struct ObjectCipher {
    key: LessSafeKey,
    encrypted_key: Bytes,
}

impl ObjectCipher {
    /// Returns the cipher of a new object.
    pub(crate) fn generate(keys: &dyn KeyRing) -> Result<Self, KeyError> {
        let (key, encrypted_key) = keys.generate()?;
        Ok(Self::new(&key, encrypted_key))
    }

    fn new(key: &ObjectKey, encrypted_key: Bytes) -> Self {
        let key = UnboundKey::new(&AES_256_GCM, &key.0).expect("the key has the size of the algorithm");
        Self { key: LessSafeKey::new(key), encrypted_key }
    }

    /// Encrypts a part. No two parts of an object may have the same `number`.
    pub(super) fn encrypt(&self, number: u64, mut content: Vec<u8>) -> Vec<u8> {
        let result = self.key.seal_in_place_append_tag(nonce(number), Aad::empty(), &mut content);
        result.expect("a part is far below the algorithm's size limit");
        content
    }

    /// Reverses [`Self::encrypt`]. Returns `None` if the bytes are not exactly that part.
    pub(super) fn decrypt(&self, number: u64, stored: &[u8]) -> Option<Bytes> {
        let (encrypted, tag) = stored.split_last_chunk::<TAG_BYTES>()?;
        let mut content = vec![0; encrypted.len()];
        self.key.open_separate_gather(nonce(number), Aad::empty(), encrypted, tag, &mut content).ok()?;
        Some(content.into())
    }

    /// Returns the footer that holds `content`. A small object can consist of its footer alone.
    pub(crate) fn into_footer(self, content: Vec<u8>) -> Bytes {
        let mut footer = self.encrypt(FOOTER_PART, content);
        let sizes = [footer.len(), self.encrypted_key.len()];
        footer.put_slice(&self.encrypted_key);
        for size in sizes {
            footer.put_u32(u32::try_from(size).expect("a footer is smaller than 4 GiB"));
        }
        footer.put_slice(&MAGIC);
        footer.into()
    }

    /// Reverses [`Self::into_footer`], and returns the object's cipher and the content.
    pub(crate) fn from_footer(keys: &dyn KeyRing, footer: &[u8]) -> Result<(Self, Bytes), DecodeError> {
        let damaged = || DecodeError::Damaged("footer");
        let (stored, encrypted_key) = split_footer(footer).ok_or_else(damaged)?;
        let cipher = Self::new(&keys.decrypt(encrypted_key)?, Bytes::copy_from_slice(encrypted_key));
        let content = cipher.decrypt(FOOTER_PART, stored).ok_or_else(damaged)?;
        Ok((cipher, content))
    }
}

/// Returns the encrypted content and the encrypted key.
fn split_footer(footer: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, key_bytes) = footer.strip_suffix(&MAGIC)?.split_last_chunk()?;
    let (rest, content_bytes) = rest.split_last_chunk()?;
    let (content, key) = rest.split_at_checked(u32::from_be_bytes(*content_bytes) as usize)?;
    (key.len() == u32::from_be_bytes(*key_bytes) as usize).then_some((content, key))
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - size_of::<u64>()..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}
