//! G3: when the clocks are correct again, a read by time starts at the first message that was pushed after that time.
//! I10 checks that wrong clocks expire nothing early.

use super::Findings;
use crate::oracle::{RunRecord, TimeRead};

pub(super) fn check(record: &RunRecord) -> Findings {
    match &record.time_read {
        Some(Ok(TimeRead { expected, found })) if *found != Some(*expected) => {
            vec![format!("a read by time started at {found:?} instead of ID {expected}")]
        }
        Some(Err(error)) => vec![format!("the read by time failed: {error}")],
        Some(Ok(_)) | None => Findings::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inexact_or_failed_reads_are_found() {
        let findings = |read| check(&RunRecord { time_read: Some(read), ..RunRecord::default() }).len();
        let found = [Some(2), Some(1), Some(3), None];
        assert_eq!(found.map(|found| findings(Ok(TimeRead { expected: 2, found }))), [0, 1, 1, 1]);
        assert_eq!(findings(Err("no quorum".to_owned())), 1);
    }
}
