//! Decides whether the records of `LOCAL` pushes wait briefly for those of the sibling, so that both share an fsync.
//!
//! A busy push server sends to both stores of its datacenter at the same tick. Each store thus gets records of its own, and a
//! moment later those of its sibling. Writing the first at once would make the second wait for two fsyncs. Every push
//! needs the fsyncs of both stores, so the short wait saves an fsync and normally adds no latency.
//!
//! A store waits only if the two kinds of records have recently overlapped.

/// The number of waits that one overlap permits.
const WAITS_PER_OVERLAP: u8 = 2;
/// The maximum number of waits after the last overlap.
const WAITS_MAX: u8 = 3;

/// The primary that has appended some records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    ThisStore,
    OtherStore,
}

/// The recent pattern of the records that pushes wait for.
#[derive(Debug, Default)]
pub(super) struct Pairing {
    /// The origin of unwritten records that none of the other origin have followed.
    unpaired: Option<Origin>,
    /// Those records are in the open batch, and wait.
    is_waiting: bool,
    waits_left: u8,
}

impl Pairing {
    /// Notes records that pushes wait for. Returns whether their write should wait for records of the other origin.
    pub(super) fn on_records(&mut self, origin: Origin) -> bool {
        match self.unpaired {
            None => {
                self.unpaired = Some(origin);
                self.is_waiting = self.waits_left > 0;
                self.waits_left = self.waits_left.saturating_sub(1);
            }
            Some(first) if first != origin => {
                self.unpaired = None;
                self.is_waiting = false;
                self.waits_left = WAITS_MAX.min(self.waits_left + WAITS_PER_OVERLAP);
            }
            Some(_) => {}
        }
        self.is_waiting
    }

    /// Notes that the open batch has stopped accepting records.
    pub(super) fn on_sealed(&mut self) {
        self.is_waiting = false;
    }

    /// Notes that a batch has become durable.
    pub(super) fn on_written(&mut self) {
        if !self.is_waiting {
            self.unpaired = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Origin::{OtherStore, ThisStore};
    use super::*;

    /// Adds records of each of `origins`, and writes them. Returns for each whether the write waits.
    fn round(pairing: &mut Pairing, origins: &[Origin]) -> Vec<bool> {
        let waits = origins.iter().map(|origin| pairing.on_records(*origin)).collect();
        pairing.on_sealed();
        pairing.on_written();
        waits
    }

    #[test]
    fn pushes_that_do_not_overlap_never_wait() {
        let mut pairing = Pairing::default();
        for origin in [ThisStore, OtherStore, OtherStore, ThisStore] {
            assert_eq!(round(&mut pairing, &[origin, origin]), [false, false]);
        }
    }

    #[test]
    fn first_records_wait_for_the_other_origin_while_both_overlap() {
        let mut pairing = Pairing::default();
        assert_eq!(round(&mut pairing, &[ThisStore, OtherStore]), [false, false]);
        for _ in 0..5 {
            assert_eq!(round(&mut pairing, &[ThisStore, ThisStore, OtherStore]), [true, true, false]);
            assert_eq!(round(&mut pairing, &[OtherStore, ThisStore]), [true, false]);
        }
        for waits in [true, true, true, false] {
            assert_eq!(round(&mut pairing, &[ThisStore]), [waits]);
        }
    }
}
