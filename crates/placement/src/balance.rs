//! Assigns the buckets of one datacenter to its stores, so that the disks fill evenly and few bytes move.
//!
//! Stores and buckets are indexes here. A store's *share* is the datacenter's bytes divided in proportion to capacity,
//! but at most one copy of every bucket. The steps are in `docs/internals/resizing.md`. They run twice: first for the
//! nearly empty buckets, which count equally so that future topics spread too, and then for the others, by bytes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

/// How far, in percent, a store may be above its share, and a plan above the minimum of moved bytes.
pub(crate) const TOLERANCE_PERCENT: i128 = 10;
/// A bucket is nearly empty if the mean bucket is at least this many times larger.
const NEARLY_EMPTY_RATIO: i128 = 100;
/// The weight of a nearly empty bucket. It is large, so that rounding the shares has no effect.
const UNIT_WEIGHT: i128 = 1 << 20;

/// The input for one datacenter.
#[derive(Debug)]
pub(crate) struct Problem {
    /// The capacity of each store in bytes. None is 0.
    pub(crate) capacities: Vec<i128>,
    /// The size of one copy of each bucket in bytes.
    pub(crate) bytes: Vec<i128>,
    /// For each bucket, the stores that have it now, in rank order. Stores that leave are omitted.
    pub(crate) rows: Vec<Vec<usize>>,
    /// The number of copies that each bucket needs. It is at most the number of stores.
    pub(crate) width: usize,
}

impl Problem {
    /// Returns the stores of each bucket in rank order.
    pub(crate) fn solve(&self) -> Vec<Vec<usize>> {
        let total: i128 = self.bytes.iter().sum();
        let is_nearly_empty =
            |bucket: &usize| self.bytes[*bucket] * NEARLY_EMPTY_RATIO * count(self.bytes.len()) <= total;
        let (nearly_empty, others): (Vec<_>, Vec<_>) = (0..self.bytes.len()).partition(is_nearly_empty);
        let mut units = vec![0; self.bytes.len()];
        nearly_empty.iter().for_each(|&bucket| units[bucket] = UNIT_WEIGHT);
        let rows = Pass::new(self, &units, nearly_empty, self.rows.clone()).run();
        Pass::new(self, &self.bytes, others, rows).run()
    }

    /// Returns the weight that any balanced assignment must copy: the weight that the stores lack to reach their
    /// shares, or that of the missing copies if it is more.
    pub(crate) fn minimum(&self, weights: &[i128]) -> i128 {
        let shares = self.shares(weights).into_iter();
        let lacking = shares.zip(self.loads(weights, &self.rows)).map(|(share, load)| (share - load).max(0));
        let missing = self.rows.iter().map(|row| count(self.width.saturating_sub(row.len())));
        lacking.sum::<i128>().max(missing.zip(weights).map(|(copies, weight)| copies * weight).sum())
    }

    /// Returns the share of each store.
    pub(crate) fn shares(&self, weights: &[i128]) -> Vec<i128> {
        let one_copy: i128 = weights.iter().sum();
        let mut stores: Vec<_> = (0..self.capacities.len()).collect();
        stores.sort_by_key(|&store| Reverse(self.capacities[store]));
        let (mut weight, mut capacity) = (one_copy * count(self.width), self.capacities.iter().sum::<i128>());
        let mut shares = vec![0; stores.len()];
        for store in stores {
            shares[store] = (weight.saturating_mul(self.capacities[store]) / capacity).min(one_copy);
            weight -= shares[store];
            capacity -= self.capacities[store];
        }
        shares
    }

    /// Returns the weight that `rows` assigns to each store.
    pub(crate) fn loads(&self, weights: &[i128], rows: &[Vec<usize>]) -> Vec<i128> {
        let mut loads = vec![0; self.capacities.len()];
        for (row, weight) in rows.iter().zip(weights) {
            row.iter().for_each(|&store| loads[store] += weight);
        }
        loads
    }
}

/// Returns `value` plus the tolerance.
pub(crate) fn with_tolerance(value: i128) -> i128 {
    value * (100 + TOLERANCE_PERCENT) / 100
}

fn count(number: usize) -> i128 {
    number as i128
}

/// One run of the steps, which changes only the rows of `buckets`.
struct Pass<'a> {
    problem: &'a Problem,
    weights: &'a [i128],
    /// The buckets to assign, heaviest first.
    buckets: Vec<usize>,
    rows: Vec<Vec<usize>>,
    shares: Vec<i128>,
    loads: Vec<i128>,
}

/// For each store, the copies that may move, as the bucket's weight and index.
type Movable = Vec<BTreeSet<(i128, usize)>>;

impl<'a> Pass<'a> {
    fn new(
        problem: &'a Problem,
        weights: &'a [i128],
        mut buckets: Vec<usize>,
        rows: Vec<Vec<usize>>,
    ) -> Self {
        buckets.sort_by_key(|&bucket| Reverse(weights[bucket]));
        let (shares, loads) = (problem.shares(weights), problem.loads(weights, &rows));
        Self { problem, weights, buckets, rows, shares, loads }
    }

    fn run(mut self) -> Vec<Vec<usize>> {
        self.remove_surplus_copies();
        self.assign_missing_copies();
        self.move_toward_shares();
        self.relieve_fullest_stores();
        self.spread_first_ranks();
        self.rows
    }

    /// Step 1: where a bucket has too many copies, removes those on the fullest stores.
    fn remove_surplus_copies(&mut self) {
        for bucket in self.buckets.clone() {
            while self.rows[bucket].len() > self.problem.width {
                let fullest = self.rows[bucket].iter().copied().max_by_key(|&store| self.excess(store));
                self.remove(bucket, fullest.expect("the bucket has a surplus copy"));
            }
        }
    }

    /// Step 2: gives each missing copy to the store that is furthest below its share.
    fn assign_missing_copies(&mut self) {
        for bucket in self.buckets.clone() {
            while self.rows[bucket].len() < self.problem.width {
                let lacking = self.stores().filter(|store| !self.rows[bucket].contains(store));
                let emptiest = lacking.min_by_key(|&store| self.excess(store));
                self.add(bucket, emptiest.expect("the width is at most the number of stores"));
            }
        }
    }

    /// Step 3: moves the largest copies that fit from stores above their shares to stores below them.
    fn move_toward_shares(&mut self) {
        let is_original = |bucket: usize, store: usize| self.problem.rows[bucket].contains(&store);
        let mut movable = self.movable(is_original);
        let copied: i128 = (0..self.rows.len())
            .map(|bucket| {
                let copies = self.rows[bucket].iter().filter(|&&store| !is_original(bucket, store));
                self.weights[bucket] * count(copies.count())
            })
            .sum();
        let mut budget = with_tolerance(self.problem.minimum(self.weights)) - copied;
        while let Some((bucket, from, to)) = self.largest_fitting_move(&movable, budget) {
            movable[from].remove(&(self.weights[bucket], bucket));
            budget -= self.weights[bucket];
            self.remove(bucket, from);
            self.add(bucket, to);
        }
    }

    /// Returns a bucket, its store and its new store. A copy fits if the new store stays within its share, and the old
    /// store ends closer to its own.
    fn largest_fitting_move(&self, movable: &Movable, budget: i128) -> Option<(usize, usize, usize)> {
        let mut stores: Vec<_> = self.stores().collect();
        stores.sort_by_key(|&store| self.excess(store));
        let mut above = stores.iter().rev().take_while(|&&store| self.excess(store) > 0);
        above.find_map(|&from| {
            stores.iter().take_while(|&&store| self.excess(store) < 0).find_map(|&to| {
                let weight_max = budget.min(-self.excess(to)).min(2 * self.excess(from) - 1);
                let mut fitting = movable[from].range(..=(weight_max, usize::MAX)).rev();
                let &(_, bucket) = fitting.find(|(_, bucket)| !self.rows[*bucket].contains(&to))?;
                Some((bucket, from, to))
            })
        })
    }

    /// Step 4: while a store is too far above its share, makes the smallest move that relieves it. The loop ends,
    /// because each move leaves both stores less full than the fuller one was.
    fn relieve_fullest_stores(&mut self) {
        let mut movable = self.movable(|_, _| true);
        while let Some((bucket, from, to)) = self.smallest_relieving_move(&movable) {
            movable[from].remove(&(self.weights[bucket], bucket));
            movable[to].insert((self.weights[bucket], bucket));
            self.remove(bucket, from);
            self.add(bucket, to);
        }
    }

    fn smallest_relieving_move(&self, movable: &Movable) -> Option<(usize, usize, usize)> {
        let is_too_full = |store: &usize| self.loads[*store] > with_tolerance(self.shares[*store]);
        let mut too_full: Vec<_> = self.stores().filter(is_too_full).collect();
        too_full.sort_by_key(|&store| Reverse(self.fill(store, self.loads[store])));
        too_full.into_iter().find_map(|from| {
            let moves = self.stores().filter(|&to| to != from).filter_map(|to| {
                let &(weight, bucket) =
                    movable[from].iter().find(|(_, bucket)| !self.rows[*bucket].contains(&to))?;
                let load = self.loads[to] + weight;
                let (fill, overfills) = (self.fill(to, load), load > with_tolerance(self.shares[to]));
                (fill < self.fill(from, self.loads[from])).then_some((overfills, weight, fill, bucket, to))
            });
            moves.min().map(|(.., bucket, to)| (bucket, from, to))
        })
    }

    /// Step 5: gives the first rank of each moving bucket to the replica that has the fewest first ranks for its share.
    /// A bucket that does not move keeps its order.
    fn spread_first_ranks(&mut self) {
        let (mut first_loads, mut moving) = (vec![0; self.loads.len()], Vec::new());
        for &bucket in &self.buckets {
            let before = &self.problem.rows[bucket];
            if before.len() == self.problem.width
                && before.iter().all(|store| self.rows[bucket].contains(store))
            {
                self.rows[bucket].clone_from(before);
                first_loads[before[0]] += self.weights[bucket];
            } else {
                moving.push(bucket);
            }
        }
        for bucket in moving {
            let (row, weight) = (&self.rows[bucket], self.weights[bucket]);
            let fill = |&rank: &usize| self.fill(row[rank], first_loads[row[rank]] + weight);
            let rank = (0..row.len()).min_by_key(fill).expect("a bucket has a replica");
            first_loads[row[rank]] += weight;
            self.rows[bucket][..=rank].rotate_right(1);
        }
    }

    fn stores(&self) -> std::ops::Range<usize> {
        0..self.loads.len()
    }

    /// Returns the weight by which `store` is above its share. It is negative if the store is below.
    fn excess(&self, store: usize) -> i128 {
        self.loads[store] - self.shares[store]
    }

    /// Returns `load` relative to the share of `store`, in billionths.
    fn fill(&self, store: usize, load: i128) -> i128 {
        load * 1_000_000_000 / self.shares[store].max(1)
    }

    fn movable(&self, may_move: impl Fn(usize, usize) -> bool) -> Movable {
        let mut movable = vec![BTreeSet::new(); self.loads.len()];
        for &bucket in &self.buckets {
            for &store in self.rows[bucket].iter().filter(|&&store| may_move(bucket, store)) {
                movable[store].insert((self.weights[bucket], bucket));
            }
        }
        movable
    }

    fn add(&mut self, bucket: usize, store: usize) {
        self.rows[bucket].push(store);
        self.loads[store] += self.weights[bucket];
    }

    fn remove(&mut self, bucket: usize, store: usize) {
        self.rows[bucket].retain(|&holder| holder != store);
        self.loads[store] -= self.weights[bucket];
    }
}
