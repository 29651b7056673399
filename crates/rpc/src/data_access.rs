//! The audit records of pushes and reads.
//!
//! The push and pop handlers report the messages that they transfer for a caller. The gateways call these handlers, so
//! every API is covered. Calls between nodes report nothing, so a forwarded call counts once.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU64;
use std::ops::Add;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use trunkline_types::access::CredentialId;
use trunkline_types::{MutexExt as _, TopicName};

use crate::caller::{AUDIT_TARGET, Caller};
use crate::seen_set::SeenSet;

/// The maximum number of summaries that are being counted.
const SUMMARIES_MAX: usize = 32_768;

/// A number of messages, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// The number of messages. A chunk of a large payload counts as 0.
    pub messages: u64,
    /// The size in bytes.
    pub bytes: u64,
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

/// Counts pushes and reads per principal and topic, and writes the counts to the audit log. Clones share the counts. The
/// default records nothing.
#[derive(Clone, Debug, Default)]
pub struct DataAccessLog(Option<Arc<Shared>>);

/// The reads of one topic by an administrator, with one credential and from one address.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AdministratorRead {
    principal: NonZeroU64,
    /// `None` for the owner of a webhook or a dead-letter policy.
    credential: Option<CredentialId>,
    topic: TopicName,
    address: Option<IpAddr>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Whether all pushes and reads are recorded, and not only the reads of administrators.
    records_all: bool,
    /// The reads that have a record in this interval.
    administrator_reads: SeenSet<AdministratorRead>,
    counting: Mutex<Table>,
    /// The unwritten summaries of the last interval. Its lock is held during a write, so that a flush waits for it.
    due: Mutex<Vec<Summary>>,
}

impl DataAccessLog {
    /// Creates a log of the reads of administrators. With `records_all`, it also has all other reads and all pushes.
    pub fn new(records_all: bool) -> Self {
        Self(Some(Arc::new(Shared { records_all, ..Shared::default() })))
    }

    /// Counts messages that `caller` pushes to `topic`. `amounts` is evaluated only if the push is recorded.
    pub fn push(&self, caller: &Caller, topic: &TopicName, amounts: impl IntoIterator<Item = Amount>) {
        if let Some(shared) = self.0.as_ref().filter(|shared| shared.records_all) {
            shared.count(caller, Operation::Push, topic, amounts);
        }
    }

    /// Like [`Self::push`], for messages that `caller` is about to receive.
    ///
    /// If `is_administrator` is true for a principal, its read is always counted. Its first read of the topic in an interval
    /// with each credential and address is also recorded before this returns, so that a crash can lose only the counts.
    pub fn read(
        &self,
        caller: &Caller,
        topic: &TopicName,
        is_administrator: bool,
        amounts: impl IntoIterator<Item = Amount>,
    ) {
        let administrator = caller.principal_tag().filter(|_| is_administrator);
        if let Some(shared) = self.0.as_ref().filter(|shared| shared.records_all || administrator.is_some())
            && shared.count(caller, Operation::Read, topic, amounts)
            && let Some(principal) = administrator
            && shared.administrator_reads.insert(AdministratorRead {
                principal,
                credential: caller.credential.map(|credential| credential.id),
                topic: topic.clone(),
                address: caller.client_ip(),
            })
        {
            caller.audit("administrator read", &format!("topic={topic}"), Ok(()));
        }
    }

    /// Writes the summaries after each `interval`. Never returns.
    pub async fn run(self, interval: Duration) {
        let Some(shared) = self.0 else { return std::future::pending().await };
        loop {
            sleep(interval).await;
            shared.end_interval();
            while shared.write_next() {
                yield_now().await;
            }
        }
    }

    /// Writes all summaries now. Call it before the process exits.
    pub fn flush(&self) {
        if let Some(shared) = &self.0 {
            shared.end_interval();
            while shared.write_next() {}
        }
    }
}

impl Shared {
    /// Returns whether there was anything to count.
    fn count(
        &self,
        caller: &Caller,
        operation: Operation,
        topic: &TopicName,
        amounts: impl IntoIterator<Item = Amount>,
    ) -> bool {
        let amount = amounts.into_iter().fold(Amount::default(), Amount::add);
        if amount == Amount::default() {
            return false;
        }
        let evicted = lock(&self.counting).add(caller, operation, topic, amount);
        if let Some(summary) = evicted {
            summary.write();
        }
        true
    }

    fn end_interval(&self) {
        self.administrator_reads.clear();
        let mut due = lock(&self.due);
        let table = std::mem::take(&mut *lock(&self.counting));
        due.extend(table.summaries.into_values().flat_map(BTreeMap::into_values));
    }

    /// Writes one summary that is due. Returns `false` if there is none.
    fn write_next(&self) -> bool {
        let mut due = lock(&self.due);
        due.pop().inspect(Summary::write).is_some()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.locked()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Push,
    Read,
}

/// The pushes or the reads of one principal on one topic.
#[derive(Debug)]
struct Summary {
    principal: String,
    operation: Operation,
    topic: TopicName,
    /// The time of the first push or read.
    since: Instant,
    amount: Amount,
}

impl Summary {
    fn write(&self) {
        let action = match self.operation {
            Operation::Push => "push summary",
            Operation::Read => "read summary",
        };
        tracing::info!(
            target: AUDIT_TARGET,
            principal = self.principal.as_str(),
            action,
            resource = format!("topic={}", self.topic),
            messages = self.amount.messages,
            bytes = self.amount.bytes,
            duration_ms = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX),
        );
    }
}

/// The summaries that are being counted.
#[derive(Debug, Default)]
struct Table {
    /// By the tag of the principal, the operation and the topic. No inner map is empty.
    summaries: BTreeMap<(Option<NonZeroU64>, Operation), BTreeMap<TopicName, Summary>>,
    len: usize,
}

impl Table {
    /// Adds `amount` to its summary. If the table is then too large, removes and returns a summary of the principal with
    /// the most topics, which must be written now.
    fn add(
        &mut self,
        caller: &Caller,
        operation: Operation,
        topic: &TopicName,
        amount: Amount,
    ) -> Option<Summary> {
        let topics = self.summaries.entry((caller.principal_tag(), operation)).or_default();
        if let Some(summary) = topics.get_mut(topic) {
            summary.amount = summary.amount + amount;
            return None;
        }
        let principal = caller.authentication.to_string();
        let summary = Summary { principal, operation, topic: topic.clone(), since: Instant::now(), amount };
        topics.insert(topic.clone(), summary);
        if self.len < SUMMARIES_MAX {
            self.len += 1;
            return None;
        }
        let (&key, largest) = self.summaries.iter_mut().max_by_key(|(_, topics)| topics.len())?;
        let (_, evicted) = largest.pop_first()?;
        if largest.is_empty() {
            self.summaries.remove(&key);
        }
        Some(evicted)
    }
}

#[cfg(test)]
mod tests;
