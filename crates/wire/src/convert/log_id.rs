use trunkline_types::{Bucket, Incarnation, Lane, LogId, LogPrefix, NodeId, Ordinal, Sequence};

use super::malformed::{Malformed, number};
use crate::internal;

impl From<Incarnation> for internal::Incarnation {
    fn from(incarnation: Incarnation) -> Self {
        Self { counter: incarnation.counter, random: incarnation.random }
    }
}

impl From<internal::Incarnation> for Incarnation {
    fn from(incarnation: internal::Incarnation) -> Self {
        Self { counter: incarnation.counter, random: incarnation.random }
    }
}

impl From<LogId> for internal::LogId {
    fn from(log: LogId) -> Self {
        Self {
            bucket: log.bucket.0.into(),
            node: log.node.0,
            incarnation: Some(log.incarnation.into()),
            lane: log.lane.0.into(),
            ordinal: log.ordinal.0,
            alias: 0,
        }
    }
}

impl TryFrom<internal::LogId> for LogId {
    type Error = Malformed;

    fn try_from(log: internal::LogId) -> Result<Self, Malformed> {
        Ok(Self {
            bucket: Bucket(u16::try_from(log.bucket).map_err(|_| Malformed("log.bucket"))?),
            node: NodeId(log.node),
            incarnation: log.incarnation.ok_or(Malformed("log.incarnation"))?.into(),
            lane: Lane(u8::try_from(log.lane).map_err(|_| Malformed("log.lane"))?),
            ordinal: Ordinal(log.ordinal),
        })
    }
}

impl From<LogPrefix> for internal::LogPrefix {
    fn from(prefix: LogPrefix) -> Self {
        Self { log: Some(prefix.log.into()), end: prefix.end.0 }
    }
}

impl TryFrom<internal::LogPrefix> for LogPrefix {
    type Error = Malformed;

    fn try_from(prefix: internal::LogPrefix) -> Result<Self, Malformed> {
        let log = prefix.log.ok_or(Malformed("prefix.log"))?.try_into()?;
        Ok(Self { log, end: Sequence(number(prefix.end, "prefix.end")?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_id_round_trip_and_validation() {
        let incarnation = Incarnation { counter: 3, random: 4 };
        let log =
            LogId { bucket: Bucket(1), node: NodeId(2), incarnation, lane: Lane(0), ordinal: Ordinal(5) };
        assert_eq!(LogId::try_from(internal::LogId::from(log)), Ok(log));
        let broken = internal::LogId { bucket: 70_000, ..log.into() };
        assert_eq!(LogId::try_from(broken), Err(Malformed("log.bucket")));
    }
}
