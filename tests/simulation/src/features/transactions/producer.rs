//! A transactional producer that adds its transactions to the history.

use std::ops::Range;
use std::time::Duration;

use trunkline_kafka_wire::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    ProducePartition, ProduceRequest, TxnOffsetCommitPartition, TxnOffsetCommitRequest,
};
use trunkline_kafka_wire::{ErrorCode, Request};

use super::ledger::{Ledger, TOPICS, consumer_group};
use super::link::{Link, Protocol, single};
use crate::features::kafka_client::{BatchHeader, PRODUCE_TIMEOUT_MS};
use crate::oracle::{TRANSACTION_RECORDS, Transaction, TransactionCommit};

/// The first topic gets a transaction's records 0 and 1, the second 2 and 3, and so on.
pub(crate) const TOPIC_RECORDS: u32 = 2;
const FIRST_BATCHES: [Range<u32>; TOPICS] = [0..1, 2..4, 4..TRANSACTION_RECORDS];
const LAST_BATCH: Range<u32> = 1..2;

/// The settings that all instances of a producer share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerPlan {
    pub(crate) transactional_id: &'static str,
    pub(crate) protocol: Protocol,
    pub(crate) timeout: Duration,
}

/// One instance of a producer. Its methods fail with the first error that Kafka's clients do not retry.
pub(crate) struct Producer<'a> {
    ledger: &'a Ledger,
    plan: ProducerPlan,
    link: Link,
    id: i64,
    epoch: i16,
    /// The index of its latest transaction in the history.
    current: u32,
    /// The sequence number of the first record of that transaction, in every topic. A batch that is not sent leaves a gap.
    sequence: u32,
    /// The same for the next transaction.
    next_sequence: u32,
}

impl<'a> Producer<'a> {
    /// Fences the earlier instances, and reads their offset. Without a `home`, its requests go through any datacenters.
    pub(crate) async fn start(ledger: &'a Ledger, plan: ProducerPlan, home: Option<usize>) -> Self {
        let mut link = Link::new(&ledger.clients, plan.protocol, home);
        let request = InitProducerIdRequest {
            transactional_id: Some(plan.transactional_id.to_owned()),
            transaction_timeout_ms: plan.timeout.as_millis().try_into().expect("the timeout is short"),
            ..Default::default()
        };
        let started = link
            .call(&request, |started| started.error_code)
            .await
            .expect("a new instance is never rejected");
        ledger.history(|history, now| {
            for open in history
                .all
                .iter_mut()
                .filter(|one| one.transactional_id == plan.transactional_id && one.ended.is_none())
            {
                (open.ended, open.is_fenced) = (Some(now), open.commit == TransactionCommit::NotRequested);
            }
        });
        ledger.read_offset(&mut link, plan.transactional_id).await;
        Self {
            ledger,
            plan,
            link,
            id: started.producer_id,
            epoch: started.producer_epoch,
            current: 0,
            sequence: 0,
            next_sequence: 0,
        }
    }

    /// Continues in the datacenter `home`. Returns a copy that sends each request once, starting on the previous connection.
    pub(crate) fn move_to(&mut self, home: usize) -> Self {
        Self { link: self.link.move_to(home), ..*self }
    }

    /// Calls `access` with the latest transaction.
    pub(crate) fn transaction<T>(&self, access: impl FnOnce(&mut Transaction) -> T) -> T {
        self.ledger.history(|history, _| access(&mut history.all[self.current as usize]))
    }

    /// Runs a whole transaction.
    pub(crate) async fn run(&mut self, commit: bool) -> Result<(), ErrorCode> {
        self.begin().await?;
        self.write_last().await?;
        self.end(commit).await
    }

    /// Begins a transaction, and writes everything except the last batch.
    pub(crate) async fn begin(&mut self) -> Result<(), ErrorCode> {
        let transactional_id = self.plan.transactional_id;
        self.current = self.ledger.history(|history, _| {
            history.all.push(Transaction { transactional_id, ..Transaction::default() });
            u32::try_from(history.all.len() - 1).expect("a run is short")
        });
        (self.sequence, self.next_sequence) = (self.next_sequence, self.next_sequence + TOPIC_RECORDS);
        if self.plan.protocol == Protocol::V1 {
            let request = AddPartitionsToTxnRequest {
                transactional_id: transactional_id.to_owned(),
                producer_id: self.id,
                producer_epoch: self.epoch,
                topics: self.ledger.topics.iter().flat_map(|topic| single(topic, 0)).collect(),
            };
            self.call(&request, |added| added.topics[0].partitions[0].error_code).await?;
        }
        for batch in FIRST_BATCHES {
            self.write(batch).await?;
        }
        self.write_offset().await
    }

    /// Writes the last batch. Its topic is part of the transaction already, so it reaches a store without a quorum.
    pub(crate) async fn write_last(&mut self) -> Result<(), ErrorCode> {
        self.write(LAST_BATCH).await
    }

    async fn write(&mut self, batch: Range<u32>) -> Result<(), ErrorCode> {
        let topic = (batch.start / TOPIC_RECORDS) as usize;
        let sequence = self.sequence + batch.start % TOPIC_RECORDS;
        let header =
            BatchHeader { producer_id: self.id, epoch: self.epoch, sequence, is_transactional: true };
        let records = header.encode(batch.map(|number| (self.current, number)));
        let request = ProduceRequest {
            transactional_id: Some(self.plan.transactional_id.to_owned()),
            acks: -1,
            timeout_ms: PRODUCE_TIMEOUT_MS,
            topics: single(&self.ledger.topics[topic], ProducePartition { index: 0, records }),
        };
        self.call(&request, |written| written.topics[0].partitions[0].error_code).await.map(drop)
    }

    async fn write_offset(&mut self) -> Result<(), ErrorCode> {
        let (name, producer_id, producer_epoch) = (self.plan.transactional_id, self.id, self.epoch);
        if self.plan.protocol == Protocol::V1 {
            let (transactional_id, group_id) = (name.to_owned(), consumer_group(name));
            let request = AddOffsetsToTxnRequest { transactional_id, producer_id, producer_epoch, group_id };
            self.call(&request, |added| added.error_code).await?;
        }
        let offset = TxnOffsetCommitPartition { offset: self.current.into(), ..Default::default() };
        let request = TxnOffsetCommitRequest {
            transactional_id: name.to_owned(),
            group_id: consumer_group(name),
            producer_id,
            producer_epoch,
            topics: single(&self.ledger.topics[0], offset),
            ..Default::default()
        };
        self.call(&request, |written| written.topics[0].partitions[0].error_code).await.map(drop)
    }

    /// Commits or aborts the transaction, and reads the offset.
    pub(crate) async fn end(&mut self, commit: bool) -> Result<(), ErrorCode> {
        let state = |state| if commit { state } else { TransactionCommit::NotRequested };
        self.transaction(|one| one.commit = state(TransactionCommit::Unknown));
        let result = self.send_end(commit).await;
        let outcome = if result.is_ok() { TransactionCommit::Confirmed } else { TransactionCommit::Rejected };
        let now = self.ledger.clients.oracle.now();
        self.transaction(|one| (one.commit, one.ended) = (state(outcome), one.ended.or(Some(now))));
        result?;
        self.ledger.read_offset(&mut self.link, self.plan.transactional_id).await;
        Ok(())
    }

    /// Sends the request of [`Self::end`], without recording its outcome.
    pub(crate) async fn send_end(&mut self, committed: bool) -> Result<(), ErrorCode> {
        let transactional_id = self.plan.transactional_id.to_owned();
        let request =
            EndTxnRequest { transactional_id, producer_id: self.id, producer_epoch: self.epoch, committed };
        let ended = self.call(&request, |ended| ended.error_code).await?;
        if self.plan.protocol == Protocol::V2 {
            (self.id, self.epoch, self.next_sequence) = (ended.producer_id, ended.producer_epoch, 0);
        }
        Ok(())
    }

    /// Gives the last `count` sequence numbers of the aborted transaction to the next one, as librdkafka does if it has missed
    /// their responses. This has no effect under version 2, where each transaction starts at 0.
    pub(crate) fn reuse_sequences(&mut self, count: u32) {
        self.next_sequence = self.next_sequence.saturating_sub(count);
    }

    /// Sends each kind of request, whatever the results are, as a producer that does not know that it is fenced.
    pub(crate) async fn continue_fenced(mut self) {
        let _ = (self.write_last().await, self.write_offset().await, self.end(true).await);
    }

    async fn call<Q: Request>(
        &mut self,
        request: &Q,
        code_of: fn(&Q::Response) -> ErrorCode,
    ) -> Result<Q::Response, ErrorCode> {
        let is_fenced = self.transaction(|one| one.is_fenced);
        let response = Box::pin(self.link.call(request, code_of)).await?;
        self.transaction(|one| one.has_fenced_success |= is_fenced);
        Ok(response)
    }
}
