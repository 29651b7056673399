//! HTML status pages of this process's nodes. The admin listener of each datacenter serves one at `/`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use trunkline_types::DatacenterName;

/// Renders the current HTML of a status page.
pub(crate) type StatusPage = Arc<dyn Fn() -> String + Send + Sync>;

/// The registered status pages and their datacenters, keyed by node name.
#[derive(Default)]
pub(crate) struct StatusPages(Mutex<BTreeMap<String, (DatacenterName, StatusPage)>>);

impl fmt::Debug for StatusPages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StatusPages")
    }
}

impl StatusPages {
    pub(crate) fn put(&self, node: String, datacenter: DatacenterName, render: StatusPage) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(node, (datacenter, render));
    }

    pub(crate) fn remove(&self, node: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(node);
    }

    /// Renders the status page of `datacenter`, if one of its nodes has registered one.
    pub(crate) fn page(&self, datacenter: &DatacenterName) -> Option<String> {
        let pages = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let render =
            pages.values().find(|(location, _)| location == datacenter).map(|(_, render)| render.clone());
        drop(pages);
        render.map(|render| render())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_served_until_removed() {
        let pages = StatusPages::default();
        pages.put("nyc-probe".to_owned(), "nyc".into(), Arc::new(|| "all is well".to_owned()));
        assert_eq!(pages.page(&"nyc".into()).as_deref(), Some("all is well"));
        assert_eq!(pages.page(&"sea".into()), None);
        pages.remove("nyc-probe");
        assert_eq!(pages.page(&"nyc".into()), None);
    }
}
