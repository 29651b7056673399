//! The operator's keys for archived messages, in the file `archive.key-file`.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use trunkline_ports::objects::{KeyError, KeyRing, ObjectKey};
use trunkline_tls::{File, FileError, Reloading};
use trunkline_types::hash64;

use crate::keys::Keys;

const NOT_SET: &str = "archive.key-file is not set on this store; set it to the file archive.key, which \
                       `trunkline certs init` or `trunkline certs add-archive-key` creates, and restart the store";
const UNUSABLE: &str = "archive.key-file has become missing or invalid, as the store's log shows; restore it";
const NO_KEY_FITS: &str = "no key in archive.key-file fits; all stores need the same file, and an old key must stay \
                           in it until its objects have expired";

/// The keys in a file, which is reloaded when it changes. Without a file, every operation fails.
#[derive(Debug)]
pub struct KeyFile(Option<Reloading<Contents>>);

#[derive(Debug)]
struct Contents {
    keys: Keys,
    /// The hashes of the public keys, in the order of the file.
    ids: Vec<String>,
}

impl KeyFile {
    /// Loads a file in the format of `age-keygen`.
    ///
    /// # Errors
    /// Fails unless the file has one or more secret keys of the same kind.
    pub fn load(path: Option<&Path>) -> Result<Self, FileError> {
        let load = |path: &Path| Reloading::load(vec![path.to_owned()], |files| parse(&files[0]));
        path.map(load).transpose().map(Self)
    }

    fn file(&self) -> Result<&Reloading<Contents>, KeyError> {
        self.0.as_ref().ok_or_else(|| KeyError(NOT_SET.to_owned()))
    }

    /// Returns what the file has now. If it is broken, the previous keys may exist only in this process, so they must encrypt no
    /// further object.
    fn current(&self) -> Result<Arc<Contents>, KeyError> {
        let file = self.file()?;
        file.try_reload().map_err(|_| KeyError(UNUSABLE.to_owned()))?;
        Ok(file.get())
    }
}

impl KeyRing for KeyFile {
    fn ids(&self) -> Result<Vec<String>, KeyError> {
        Ok(self.current()?.ids.clone())
    }

    fn generate(&self) -> Result<(ObjectKey, Bytes), KeyError> {
        let key = ObjectKey(rand::random());
        let encrypted = self.current()?.keys.encrypt(&key.0).expect("`parse` has encrypted to these keys");
        Ok((key, Bytes::copy_from_slice(&encrypted)))
    }

    fn decrypt(&self, encrypted: &[u8]) -> Result<ObjectKey, KeyError> {
        let file = self.file()?;
        let decrypted = file.fresh().keys.decrypt(encrypted).or_else(|| {
            // Another store may already use a key that was added since the last check.
            file.reload();
            file.get().keys.decrypt(encrypted)
        });
        let key = decrypted.and_then(|key| key.try_into().ok());
        key.map(ObjectKey).ok_or_else(|| KeyError(NO_KEY_FITS.to_owned()))
    }
}

fn parse(file: &File) -> Result<Contents, FileError> {
    let keys = Keys::parse(&file.bytes, &[]).map_err(|error| file.error(error.to_string()))?;
    keys.encrypt(&[]).map_err(|error| file.error(format!("has keys of two kinds; they {error}")))?;
    let mut ids = Vec::new();
    // `Keys` sorts the keys of a whole file. A comment has no key.
    for line in file.bytes.split(|&byte| byte == b'\n') {
        let public_keys = Keys::parse(line, &[]).map(|key| key.recipients()).unwrap_or_default();
        ids.extend(public_keys.iter().map(|public_key| format!("{:016x}", hash64(public_key.as_bytes()))));
    }
    Ok(Contents { keys, ids })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use age::secrecy::ExposeSecret as _;
    use tempfile::NamedTempFile;
    use trunkline_tls::RELOAD_INTERVAL;

    use super::*;
    use crate::generate_key;

    fn load(text: &str) -> (Result<KeyFile, FileError>, NamedTempFile) {
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        (KeyFile::load(Some(file.path())), file)
    }

    async fn replace(file: &NamedTempFile, text: &str) {
        fs::write(file, text).unwrap();
        tokio::time::advance(RELOAD_INTERVAL).await;
    }

    #[tokio::test(start_paused = true)]
    async fn keys_rotate_without_a_restart() {
        let (old, new) = (generate_key(), generate_key());
        let ((ring, file), (lagging, _file)) = (load(&old), load(&old));
        let (ring, lagging) = (ring.unwrap(), lagging.unwrap());
        let (first, first_encrypted) = ring.generate().unwrap();

        replace(&file, &format!("{old}{new}")).await;
        let (second, second_encrypted) = ring.generate().unwrap();
        assert_ne!(first.0, second.0);
        assert_eq!(ring.decrypt(&first_encrypted).unwrap().0, first.0);
        assert_eq!(lagging.decrypt(&second_encrypted).unwrap().0, second.0);

        replace(&file, &new).await;
        assert_eq!(ring.decrypt(&second_encrypted).unwrap().0, second.0);
        assert!(ring.decrypt(&first_encrypted).unwrap_err().0.contains("archive.key-file"));
    }

    #[tokio::test(start_paused = true)]
    async fn broken_file_is_refused_at_the_start_and_later_only_stops_new_objects() {
        let good = generate_key();
        let (ring, file) = load(&good);
        let ring = ring.unwrap();
        let (key, encrypted) = ring.generate().unwrap();
        let mixed = format!("{good}{}\n", age::pq::Identity::generate().to_string().expose_secret());
        for broken in ["", "# a comment", &good[..good.len() - 9], &mixed] {
            let error = load(broken).0.unwrap_err().to_string();
            assert!(!error.contains("AGE-SECRET-KEY"), "{error}");
            replace(&file, broken).await;
            assert_eq!(ring.decrypt(&encrypted).unwrap().0, key.0);
            assert_eq!(ring.generate().unwrap_err().0, UNUSABLE);
        }
        replace(&file, &good).await;
        assert!(ring.generate().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn added_key_decrypts_before_the_next_check() {
        let (new, (ring, file)) = (generate_key(), load(&generate_key()));
        let (other_store, _file) = load(&new);
        let (key, encrypted) = other_store.unwrap().generate().unwrap();
        fs::write(&file, new).unwrap();
        assert_eq!(ring.unwrap().decrypt(&encrypted).unwrap().0, key.0);
    }

    #[test]
    fn ids_have_the_order_of_the_file() {
        let ids = |text: &str| load(text).0.unwrap().ids().unwrap().join(" ");
        let (one, other) = (generate_key(), generate_key());
        let (id_of_one, id_of_other) = (ids(&one), ids(&other));
        assert!(id_of_one.len() == 16 && id_of_one != id_of_other, "{id_of_one} {id_of_other}");
        assert_eq!(ids(&format!("{one}{other}")), format!("{id_of_one} {id_of_other}"));
        assert_eq!(ids(&format!("{other}{one}")), format!("{id_of_other} {id_of_one}"));
        assert_eq!(ids(&format!("\u{feff}{}", one.replace('\n', " \r\n"))), id_of_one);
    }

    #[test]
    fn file_may_have_been_saved_on_windows() {
        let key = generate_key();
        let (key_of_object, encrypted) = load(&key).0.unwrap().generate().unwrap();
        let saved = load(&format!("\u{feff}{}", key.replace('\n', " \r\n"))).0.unwrap();
        assert_eq!(saved.decrypt(&encrypted).unwrap().0, key_of_object.0);
        assert!(!format!("{saved:?}").contains("AGE-SECRET-KEY"));
    }

    #[test]
    fn without_a_file_the_error_names_the_setting() {
        let ring = KeyFile::load(None).unwrap();
        for error in [ring.generate().unwrap_err(), ring.decrypt(b"").unwrap_err()] {
            assert!(error.0.starts_with("archive.key-file is not set"), "{error}");
        }
    }
}
