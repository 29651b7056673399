//! Lower bounds on latency that follow from the WAN delays. A benchmark result below them is a measurement
//! error.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The one-way network delay between each pair of datacenters, keyed by the names of the sender and the receiver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WanDelays(BTreeMap<(String, String), Duration>);

impl WanDelays {
    pub(super) fn new(links: impl IntoIterator<Item = (String, String, Duration)>) -> Self {
        let mut shortest: BTreeMap<_, _> =
            links.into_iter().map(|(from, to, delay)| ((from, to), delay)).collect();
        let names: BTreeSet<String> = shortest.keys().map(|(from, _)| from.clone()).collect();
        // A route through a third datacenter can be shorter (Floyd-Warshall).
        for via in &names {
            for from in &names {
                for to in &names {
                    let leg = |a: &String, b: &String| shortest.get(&(a.clone(), b.clone())).copied();
                    let Some(detour) = leg(from, via).zip(leg(via, to)).map(|(a, b)| a + b) else {
                        continue;
                    };
                    if from != to {
                        let best = shortest.entry((from.clone(), to.clone())).or_insert(detour);
                        *best = (*best).min(detour);
                    }
                }
            }
        }
        Self(shortest)
    }

    fn between(&self, from: &str, to: &str) -> Duration {
        if from == to {
            return Duration::ZERO;
        }
        self.0.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or_default()
    }

    /// Returns the minimum time from a push in `origin` until the message is readable in `reader`.
    ///
    /// Wherever the leader is, it needs reports from the origin and from a second datacenter. Its entry must then
    /// reach another voter, which is the first that can know of the commit, and from there the reader's datacenter.
    pub(super) fn visible_min(&self, origin: &str, reader: &str) -> Duration {
        let names: BTreeSet<&str> = self.0.keys().map(|(from, _)| from.as_str()).collect();
        let ordered = names.iter().filter_map(|leader| {
            let others = |of: &str| names.iter().filter(|name| **name != of).copied().collect::<Vec<_>>();
            let second = others(origin)
                .into_iter()
                .map(|replica| self.between(origin, replica) + self.between(replica, leader))
                .min()?;
            let voter = others(leader)
                .into_iter()
                .map(|voter| self.between(leader, voter) + self.between(voter, reader))
                .min()?;
            Some(second.max(self.between(origin, leader)) + voter)
        });
        ordered.min().unwrap_or_default().max(self.between(origin, reader))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn distances(links: &[(&str, &str, u64)]) -> WanDelays {
        let ms = Duration::from_millis;
        let both = links.iter().flat_map(|(a, b, delay)| [(a, b, ms(*delay)), (b, a, ms(*delay))]);
        WanDelays::new(both.map(|(a, b, delay)| ((*a).to_owned(), (*b).to_owned(), delay)))
    }

    #[test]
    fn bound_includes_ordering() {
        let even = distances(&[("nyc", "mci", 75), ("nyc", "sea", 75), ("mci", "sea", 75)]);
        let real = distances(&[("nyc", "mci", 17), ("nyc", "sea", 35), ("mci", "sea", 36)]);
        let two = distances(&[("nyc", "mci", 10)]);
        for (distances, from, to, ms) in [
            // One way to the leader, which is also the second replica, and one way to the reader's voter.
            (&even, "nyc", "mci", 150),
            (&even, "nyc", "nyc", 150),
            // The leader is in the datacenter of the origin or of the reader.
            (&real, "nyc", "mci", 17 + 34),
            // The leader is in mci.
            (&real, "sea", "nyc", 36 + 17),
            (&real, "nyc", "sea", 17 + 36),
            (&two, "nyc", "mci", 30),
            (&WanDelays::default(), "nyc", "mci", 0),
        ] {
            assert_eq!(
                distances.visible_min(from, to),
                Duration::from_millis(ms),
                "{from} to {to} of {distances:?}"
            );
        }
    }

    #[test]
    fn shorter_detour_is_used() {
        let bent = distances(&[("a", "b", 10), ("b", "c", 10), ("a", "c", 100)]);
        assert_eq!(bent.between("a", "c"), Duration::from_millis(20));
    }
}
