//! Selects the thread on which a task runs.
//!
//! Waking a task on another thread costs two system calls and a context switch, which is more than most tasks do in one
//! poll. A task therefore never moves, and stays with the task that has spawned it unless it asks to be balanced.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;
use trunkline_types::MutexExt as _;

/// The Tokio runtimes that a node's tasks use, normally with one thread each. Clones share them.
///
/// The default has no runtimes, and leaves every task on its caller's.
#[derive(Clone, Debug, Default)]
pub struct Shards(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    runtimes: Vec<Handle>,
    is_stopped: AtomicBool,
    balance: Mutex<Balance>,
}

#[derive(Debug, Default)]
struct Balance {
    /// For each task name, one counter per runtime. Names are counted separately, because thousands of idle
    /// subscriptions must not decide where the few busy connections go.
    tasks: BTreeMap<&'static str, Vec<TaskCount>>,
    /// The runtime that wins the next tie. It rotates, so that the first tasks of different names are spread too.
    preferred: usize,
}

/// Counts the balanced tasks of one name on one runtime. Each of them holds a clone.
pub(crate) type TaskCount = Arc<()>;

impl Shards {
    /// Creates the shards from their runtimes.
    pub fn new(runtimes: Vec<Handle>) -> Self {
        Self(Arc::new(Inner { runtimes, ..Inner::default() }))
    }

    /// Makes every task end at its next poll. Call it before the first runtime shuts down, because the tasks on the
    /// others would take that for a failure.
    pub fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Ordering::Acquire)
    }

    /// Returns the caller's runtime if it is one of these, and otherwise the first.
    pub(crate) fn nearest(&self) -> Handle {
        let Some(first) = self.0.runtimes.first() else { return Handle::current() };
        let is_own = |current: &Handle| self.0.runtimes.iter().any(|runtime| runtime.id() == current.id());
        Handle::try_current().ok().filter(is_own).unwrap_or_else(|| first.clone())
    }

    /// Returns the runtime with the fewest tasks called `name`, and the counter that the new task must hold. Returns `None`
    /// if there is no choice.
    pub(crate) fn least_used(&self, name: &'static str) -> Option<(&Handle, TaskCount)> {
        let runtimes = &self.0.runtimes;
        if runtimes.len() < 2 {
            return None;
        }
        let mut balance = self.0.balance.locked();
        let Balance { tasks, preferred } = &mut *balance;
        let counts =
            tasks.entry(name).or_insert_with(|| runtimes.iter().map(|_| TaskCount::default()).collect());
        let candidates = (*preferred..runtimes.len()).chain(0..*preferred);
        let index = candidates.min_by_key(|&index| Arc::strong_count(&counts[index]))?;
        *preferred = (index + 1) % runtimes.len();
        Some((&runtimes[index], counts[index].clone()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::{Builder, Runtime};

    use super::*;

    fn runtimes<const N: usize>() -> [Runtime; N] {
        std::array::from_fn(|_| Builder::new_current_thread().build().unwrap())
    }

    fn shards(runtimes: &[Runtime]) -> Shards {
        Shards::new(runtimes.iter().map(|runtime| runtime.handle().clone()).collect())
    }

    #[test]
    fn task_stays_with_its_caller_only_on_the_nodes_own_runtimes() {
        let all = runtimes::<3>();
        let own = shards(&all[..2]);
        for (caller, expected) in [(0, 0), (1, 1), (2, 0)] {
            let _entered = all[caller].enter();
            assert_eq!(own.nearest().id(), all[expected].handle().id());
            assert_eq!(Shards::default().nearest().id(), all[caller].handle().id());
        }
    }

    #[test]
    fn live_tasks_of_each_name_are_balanced() {
        let all = runtimes::<2>();
        let shards = shards(&all);
        let place = |name| {
            let (chosen, count) = shards.least_used(name).unwrap();
            (all.iter().position(|runtime| runtime.handle().id() == chosen.id()).unwrap(), count)
        };
        let placed = ["connection", "dispatcher", "connection", "dispatcher"].map(place);
        assert_eq!(placed.each_ref().map(|(index, _)| *index), [0, 1, 1, 0]);
        let [first, _, _second, _] = placed;
        drop(first);
        for _ in 0..2 {
            assert_eq!(place("connection").0, 0);
        }
    }
}
