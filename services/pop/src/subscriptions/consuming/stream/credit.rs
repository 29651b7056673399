//! Credit-based flow control of a Consume stream.

use trunkline_api::Status;
use trunkline_api::status::invalid;
use trunkline_delivery::dispatcher::StreamCredit;
use trunkline_types::limits::{CREDIT_BYTES_MAX, CREDIT_MESSAGES_MAX};

/// The number of messages and bytes that the client is ready to receive.
#[derive(Debug, Default)]
pub(super) struct Credit {
    messages: u64,
    /// Negative after a message that exceeded the remaining credit. The first message of a pop is always
    /// delivered.
    bytes: i64,
}

impl Credit {
    /// Adds credit. Fails with `INVALID_ARGUMENT` if a total would exceed its limit.
    pub(super) fn add(&mut self, messages: u32, bytes: u64) -> Result<(), Status> {
        self.messages += u64::from(messages);
        if self.messages > CREDIT_MESSAGES_MAX {
            let problem = format!(
                "raises the credit to {}, at most {CREDIT_MESSAGES_MAX} messages are allowed",
                self.messages
            );
            return Err(invalid("credit_messages", problem));
        }
        let total = i64::try_from(bytes).ok().and_then(|bytes| self.bytes.checked_add(bytes));
        match total.filter(|&total| total <= CREDIT_BYTES_MAX.cast_signed()) {
            Some(total) => self.bytes = total,
            None => {
                let problem = format!("raises the credit above the limit of {CREDIT_BYTES_MAX} bytes");
                return Err(invalid("credit_bytes", problem));
            }
        }
        Ok(())
    }

    /// Returns the remaining `(messages, bytes)`, or `None` unless both are positive.
    pub(super) fn remaining(&self) -> Option<(u64, u64)> {
        let bytes = u64::try_from(self.bytes).ok().filter(|&bytes| bytes > 0)?;
        (self.messages > 0).then_some((self.messages, bytes))
    }

    /// Returns both kinds of unused credit, for operators.
    pub(super) fn unused(&self) -> StreamCredit {
        StreamCredit { messages: self.messages, bytes: u64::try_from(self.bytes).unwrap_or(0) }
    }

    pub(super) fn spend(&mut self, messages: u64, bytes: u64) {
        self.messages = self.messages.saturating_sub(messages);
        self.bytes -= i64::try_from(bytes).unwrap_or(i64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_requires_both_messages_and_bytes() {
        let mut credit = Credit::default();
        credit.add(3, 0).unwrap();
        assert_eq!(credit.remaining(), None);
        credit.add(0, 100).unwrap();
        assert_eq!(credit.remaining(), Some((3, 100)));
        credit.spend(1, 250);
        assert_eq!(credit.remaining(), None);
        credit.add(0, 150).unwrap();
        assert_eq!(credit.remaining(), None, "the overdraft is only just paid off");
        credit.add(0, 1).unwrap();
        assert_eq!(credit.remaining(), Some((2, 1)));
        let rejected = |credit: &mut Credit, messages, bytes| credit.add(messages, bytes).unwrap_err();
        assert!(
            rejected(&mut credit, 100_000, 0)
                .message()
                .starts_with("credit_messages raises the credit to 100002")
        );
        assert!(rejected(&mut Credit::default(), 0, u64::MAX).message().starts_with("credit_bytes raises"));
    }
}
