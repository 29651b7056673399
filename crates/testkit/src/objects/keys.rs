//! A key ring whose keys are names. It hides nothing, but fails as the real one does.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use trunkline_ports::objects::{KeyError, KeyRing, ObjectKey};
use trunkline_types::{MutexExt as _, hash64};

use crate::random::Random;

/// The operator's keys. Clones share them.
#[derive(Clone, Debug)]
pub struct MemoryKeys {
    random: Random,
    names: Arc<Mutex<Vec<String>>>,
}

impl MemoryKeys {
    /// Creates a ring with the key `name`. Rings that share a name decrypt each other's objects.
    pub fn new(random: &Random, name: &str) -> Self {
        let random = random.fork(&format!("key {name}"));
        Self { random, names: Arc::new(Mutex::new(vec![name.to_owned()])) }
    }

    /// Replaces the keys.
    pub fn set(&self, names: &[&str]) {
        *self.names.locked() = names.iter().map(|&name| name.to_owned()).collect();
    }
}

/// Returns the proof that `key` was encrypted to the operator's key `name`.
fn tag(name: &str, key: &ObjectKey) -> [u8; 8] {
    hash64(&[name.as_bytes(), &key.0].concat()).to_be_bytes()
}

impl KeyRing for MemoryKeys {
    fn ids(&self) -> Result<Vec<String>, KeyError> {
        let names = self.names.locked().clone();
        if names.is_empty() { Err(KeyError("the node has no key".to_owned())) } else { Ok(names) }
    }

    fn generate(&self) -> Result<(ObjectKey, Bytes), KeyError> {
        let names = self.ids()?;
        let mut key = ObjectKey([0; 32]);
        key.0.chunks_mut(8).for_each(|part| part.copy_from_slice(&self.random.bits().to_be_bytes()));
        let encrypted = key.0.into_iter().chain(names.iter().flat_map(|name| tag(name, &key))).collect();
        Ok((key, encrypted))
    }

    fn decrypt(&self, encrypted: &[u8]) -> Result<ObjectKey, KeyError> {
        let no_key = || KeyError("none of the node's keys fits".to_owned());
        let (key, tags) = encrypted.split_first_chunk().ok_or_else(no_key)?;
        let key = ObjectKey(*key);
        let fits = |name: &String| tags.chunks(8).any(|found| found == tag(name, &key));
        let has_key = self.names.locked().iter().any(fits);
        if has_key { Ok(key) } else { Err(no_key()) }
    }
}
