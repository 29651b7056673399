//! Positions in a topic as people write them, and the effect that a seek would have.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use trunkline_api::Status;
use trunkline_api::convert::timestamp;
use trunkline_api::v1::start_position::At;
use trunkline_api::v1::{Earliest, Latest, StartPosition};

use crate::client::Client;

/// A position in a topic. The text form is `earliest`, `latest`, a message ID, a timestamp or date (UTC by default),
/// or an age such as `10m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// The oldest retained message.
    Earliest,
    /// The end of the topic.
    Latest,
    /// The message with this ID.
    MessageId(u64),
    /// A time in milliseconds since the Unix epoch.
    Time(u64),
    /// A time relative to now.
    Ago(Duration),
}

/// The error for a text that is not a [`StartAt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected earliest, latest, a message ID from 1, a time like 2027-01-15T08:00:00Z, or an age like 10m"
)]
pub struct InvalidStartAt;

impl FromStr for StartAt {
    type Err = InvalidStartAt;

    fn from_str(text: &str) -> Result<Self, InvalidStartAt> {
        match (text, text.parse()) {
            ("earliest", _) => Ok(Self::Earliest),
            ("latest", _) => Ok(Self::Latest),
            (_, Ok(0)) => Err(InvalidStartAt),
            (_, Ok(id)) => Ok(Self::MessageId(id)),
            (_, Err(_)) => parse_time(text).ok_or(InvalidStartAt),
        }
    }
}

/// Parses an age, a timestamp or a date, which means its midnight.
fn parse_time(text: &str) -> Option<StartAt> {
    // `humantime` panics if a duration overflows by its fraction of a second. Eleven digits are too few for that.
    if text.bytes().filter(u8::is_ascii_digit).count() <= 11
        && let Ok(ago) = humantime::parse_duration(text)
    {
        return Some(StartAt::Ago(ago));
    }
    // Not `humantime`, because version 2.4 ignores a positive offset after a fraction of a second.
    let parse = |suffix| OffsetDateTime::parse(&format!("{text}{suffix}"), &Rfc3339).ok();
    let at = ["", "Z", "T00:00:00Z"].into_iter().find_map(parse)?;
    Some(StartAt::Time(u64::try_from(at.unix_timestamp_nanos() / 1_000_000).ok()?))
}

impl StartAt {
    /// Returns the position in milliseconds since the Unix epoch, if it is a time. `now_ms` has the same unit.
    pub fn at_ms(self, now_ms: u64) -> Option<u64> {
        match self {
            Self::Time(ms) => Some(ms),
            Self::Ago(ago) => Some(now_ms.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX))),
            Self::Earliest | Self::Latest | Self::MessageId(_) => None,
        }
    }

    /// Returns the position in the form of the API. `now_ms` is the time in milliseconds since the Unix epoch.
    pub fn start(self, now_ms: u64) -> StartPosition {
        let at = match self {
            Self::Time(_) | Self::Ago(_) => {
                At::Time(timestamp::from_ms(self.at_ms(now_ms).unwrap_or_default()))
            }
            Self::Earliest => At::Earliest(Earliest {}),
            Self::Latest => At::Latest(Latest {}),
            Self::MessageId(id) => At::MessageId(id),
        };
        StartPosition { at: Some(at) }
    }
}

/// The effect that a seek would have now, returned by [`Client::preview_seek`]. It is displayed as a sentence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeekPreview {
    /// The ID of the first retained message after the subscription's position.
    pub from: u64,
    /// The ID of the first message that would be delivered after the seek.
    pub to: u64,
    /// The number of messages from `from` on that are already acknowledged.
    pub acknowledged: u64,
    /// The number of the topic's delayed messages that are still scheduled. No seek skips them.
    pub delayed: u64,
}

impl fmt::Display for SeekPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (low, high) = (self.from.min(self.to), self.from.max(self.to));
        let messages = match high - low {
            0 => String::new(),
            1 => format!("1 message (ID {low})"),
            count => format!("{count} messages (IDs {low} to {})", high - 1),
        };
        match self.to.cmp(&self.from) {
            Ordering::Equal => write!(f, "The subscription is already at message {low}.")?,
            Ordering::Greater => write!(f, "The subscription will skip {messages}.")?,
            Ordering::Less => write!(f, "The subscription will receive {messages} again.")?,
        }
        if self.acknowledged > 0 {
            let Self { from, to, acknowledged, .. } = self;
            write!(f, " It has acknowledged {acknowledged} of the messages after ID {from}.")?;
            write!(f, " Those from ID {to} on will be delivered again.")?;
        }
        if self.delayed > 0 {
            write!(f, " Delayed messages that stay scheduled: {}.", self.delayed)?;
            write!(f, " The command trunkline delayed cancel removes them.")?;
        }
        Ok(())
    }
}

impl Client {
    /// Returns which messages [`Client::seek`] would skip or replay. Changes nothing.
    ///
    /// # Errors
    /// Fails like [`Client::subscription`] and [`Client::message_id_at`]. Like a seek, fails with `OUT_OF_RANGE` if `to`
    /// is an ID beyond the end of the topic. The end is that of the datacenter that responds.
    pub async fn preview_seek(
        &self,
        topic: &str,
        consumer: &str,
        to: StartPosition,
    ) -> Result<SeekPreview, Status> {
        let is_id = matches!(to.at, Some(At::MessageId(_)));
        let retained = self.current_topic(topic).await?;
        let to = self.message_id_at(topic, to).await?;
        // The lag is read after the watermark, so that new messages do not appear to be acknowledged.
        let found = self.subscription(topic, consumer).await?;
        let from = retained.earliest.max(found.subscription.unwrap_or_default().position + 1);
        // The position can be above the watermark if this datacenter is behind.
        let end = from.max(retained.watermark + 1);
        if is_id && to > end {
            return Err(Status::out_of_range(format!(
                "to.message_id is {to}, the highest message that can be read is {}: at most {end} is allowed",
                end - 1
            )));
        }
        let acknowledged = found.status.map_or(0, |status| (end - from).saturating_sub(status.lag_messages));
        let delayed = retained.stats.map_or(0, |stats| stats.delayed_messages);
        Ok(SeekPreview { from, to: to.clamp(retained.earliest, end), acknowledged, delayed })
    }

    /// Returns the ID of the message at `position`. For the end of the topic, this is the next message's ID.
    ///
    /// # Errors
    /// Returns the status of the failed call. A time needs the `consume` permission.
    pub async fn message_id_at(&self, topic: &str, position: StartPosition) -> Result<u64, Status> {
        match position.at {
            Some(At::MessageId(id)) => Ok(id),
            Some(At::Earliest(_)) => Ok(self.topic(topic).await?.earliest),
            Some(At::Latest(_)) | None => Ok(self.topic(topic).await?.watermark + 1),
            Some(At::Time(time)) => {
                let page = self.read_from_time(topic, time, 1, Duration::ZERO).await?;
                Ok(page.messages.first().map_or(page.next, |message| message.message_id))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_parsed() {
        assert_eq!("7".parse(), Ok(StartAt::MessageId(7)));
        assert_eq!("10m".parse(), Ok(StartAt::Ago(Duration::from_secs(600))));
        for text in ["2027-01-15T08:00:00.250Z", "2027-01-15 08:00:00.250", "2027-01-15T09:30:00.25+01:30"] {
            assert_eq!(text.parse(), Ok(StartAt::Time(1_800_000_000_250)), "{text}");
        }
        assert_eq!("2027-01-15".parse(), Ok(StartAt::Time(1_799_971_200_000)));
        for text in
            ["0", "yesterday", "-5", "2027-13-01", "1969-12-31T00:00:00Z", "18446744073709551615s 1000ms"]
        {
            assert!(text.parse::<StartAt>().is_err(), "{text}");
        }
        assert_eq!(StartAt::Ago(Duration::from_secs(2)).at_ms(5_000), Some(3_000));
    }

    #[test]
    fn preview_counts_the_affected_messages() {
        for (to, expected) in [
            (11, "The subscription will skip 3 messages (IDs 8 to 10)."),
            (7, "The subscription will receive 1 message (ID 7) again."),
            (8, "The subscription is already at message 8."),
        ] {
            assert_eq!(SeekPreview { from: 8, to, acknowledged: 0, delayed: 0 }.to_string(), expected);
        }
        let behind_stuck_message = SeekPreview { from: 8, to: 8, acknowledged: 90, delayed: 2 }.to_string();
        assert!(behind_stuck_message.contains("stay scheduled: 2."));
        assert!(behind_stuck_message.contains("has acknowledged 90 of the messages after ID 8"));
    }
}
