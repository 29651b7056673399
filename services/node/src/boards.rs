//! HTML status pages of this process's nodes. The admin listener of each datacenter serves one at `/`.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use trunkline_types::DatacenterName;

/// Renders the current HTML of a status page.
pub(crate) type Board = Arc<dyn Fn() -> String + Send + Sync>;

/// The registered status pages and their datacenters, keyed by node name.
#[derive(Default)]
pub(crate) struct Boards(Mutex<BTreeMap<String, (DatacenterName, Board)>>);

impl fmt::Debug for Boards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StatusPages")
    }
}

impl Boards {
    pub(crate) fn put(&self, node: String, datacenter: DatacenterName, board: Board) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(node, (datacenter, board));
    }

    pub(crate) fn remove(&self, node: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(node);
    }

    /// Renders the status page of `datacenter`, if one of its nodes has registered one.
    pub(crate) fn page(&self, datacenter: &DatacenterName) -> Option<String> {
        let boards = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let board = boards.values().find(|(place, _)| place == datacenter).map(|(_, board)| board.clone());
        drop(boards);
        board.map(|board| board())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datacenter_shows_the_page_of_its_own_node_for_as_long_as_that_runs() {
        let boards = Boards::default();
        boards.put("nyc-probe".to_owned(), "nyc".into(), Arc::new(|| "all is well".to_owned()));
        assert_eq!(boards.page(&"nyc".into()).as_deref(), Some("all is well"));
        assert_eq!(boards.page(&"sea".into()), None);
        boards.remove("nyc-probe");
        assert_eq!(boards.page(&"nyc".into()), None);
    }
}
