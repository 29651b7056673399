//! State that a server keeps for each principal.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};

use trunkline_types::MutexExt as _;

/// The number of values from which unused ones are dropped.
const KEPT_MAX: usize = 1_024;

/// One value for each principal, such as its share of a limit. A value is kept at least while a clone of its `Arc` exists.
#[derive(Debug)]
pub struct PerPrincipal<T>(Mutex<BTreeMap<NonZeroU64, Arc<T>>>);

impl<T> Default for PerPrincipal<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> PerPrincipal<T> {
    /// Returns the value of the principal with this [tag](trunkline_rpc::Caller::principal_tag). Calls `create` if it has
    /// none.
    pub fn get(&self, tag: NonZeroU64, create: impl FnOnce() -> T) -> Arc<T> {
        let mut values = self.0.locked();
        if values.len() >= KEPT_MAX && !values.contains_key(&tag) {
            values.retain(|_, value| Arc::strong_count(value) > 1);
        }
        values.entry(tag).or_insert_with(|| Arc::new(create())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unused_values_are_dropped() {
        let (values, tag) = (PerPrincipal::default(), |tag| NonZeroU64::new(tag).unwrap());
        let _used = values.get(tag(1), || "old");
        (2..2_000).for_each(|other| drop(values.get(tag(other), || "old")));
        assert_eq!([1, 2].map(|one| *values.get(tag(one), || "new")), ["old", "new"]);
    }
}
