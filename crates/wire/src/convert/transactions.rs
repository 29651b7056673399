//! Converts the messages that the participants of transactions receive.

use trunkline_types::transactions::{Advance, TransactionNumber, TransactionalProducer};
use trunkline_types::{ProducerId, ProducerOwner};

use super::malformed::Malformed;
use crate::internal::{StoredBatch, TransactionAdvance};

impl StoredBatch {
    /// Returns the transaction to which the records belong, if their producer is transactional.
    pub fn transaction(&self) -> Option<TransactionNumber> {
        let producer = ProducerId(self.producers.first()?.producer_id[..].try_into().ok()?);
        producer.is_transactional().then_some(TransactionNumber(self.seen_below))
    }
}

impl From<Advance> for TransactionAdvance {
    fn from(Advance { key, number, committed, admits, as_of, producer }: Advance) -> Self {
        Self {
            key: key.0,
            number: number.0,
            committed: committed.0,
            admits,
            as_of,
            transactional_id: producer.transactional_id,
            producer_id: producer.id,
            producer_epoch: producer.epoch.into(),
            owner: producer.owner.map(|owner| u32::from_be_bytes(owner.0)),
        }
    }
}

impl TryFrom<TransactionAdvance> for Advance {
    type Error = Malformed;

    fn try_from(advance: TransactionAdvance) -> Result<Self, Malformed> {
        let [key, number, committed] =
            [advance.key, advance.number, advance.committed].map(TransactionNumber);
        if number <= committed || number < key {
            return Err(Malformed("advance.number"));
        }
        let producer = TransactionalProducer {
            transactional_id: advance.transactional_id,
            id: advance.producer_id,
            epoch: i16::try_from(advance.producer_epoch).map_err(|_| Malformed("advance.producer_epoch"))?,
            owner: advance.owner.map(|owner| ProducerOwner(owner.to_be_bytes())),
        };
        Ok(Self { key, number, committed, admits: advance.admits, as_of: advance.as_of, producer })
    }
}
