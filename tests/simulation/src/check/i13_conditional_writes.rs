//! I13: a write that was stranded in one datacenter gets no higher ID than a write that began after its writer had given up.
//!
//! A write that is in transit, or whose caller still waits, is concurrent with later ones, and may overtake them.

use super::Findings;
use crate::oracle::{KeyWrite, RunRecord};

pub(super) fn check(record: &RunRecord) -> Findings {
    let writes = &record.key_writes;
    let overtaken = |(index, write): (usize, &KeyWrite)| {
        let (stranded_at, id) = write.stranded_at.zip(write.id)?;
        let is_overtaken =
            |later: &KeyWrite| later.sent > stranded_at && later.id.is_some_and(|other| other < id);
        let later = writes.iter().position(is_overtaken)?;
        Some(format!("the stranded write {index} has ID {id}, and follows the later write {later}"))
    };
    writes.iter().enumerate().filter_map(overtaken).collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{ms, record};
    use super::*;

    /// Counts the findings for a write that was stranded at 10 ms, and another one with ID 2.
    fn count(stranded_id: Option<u64>, other_sent_ms: u64) -> usize {
        let mut record = record();
        record.key_writes = vec![
            KeyWrite { stranded_at: Some(ms(10)), id: stranded_id, ..KeyWrite::default() },
            KeyWrite { sent: ms(other_sent_ms), id: Some(2), ..KeyWrite::default() },
        ];
        check(&record).len()
    }

    #[test]
    fn detects_a_stranded_write_after_a_later_one() {
        assert_eq!([count(None, 20), count(Some(1), 20), count(Some(3), 5)], [0; 3]);
        assert_eq!(count(Some(3), 20), 1);
    }
}
