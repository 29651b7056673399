//! The load that the service must handle, independent of its design.

use crate::inputs::Inputs;
use crate::sheet::{POSSIBLE, Worksheet};
use crate::term::Term;
use crate::unit::Unit;

/// Average and peak message rates, and the resulting data volume.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub(crate) pushed: Term,
    pub(crate) pushed_peak: Term,
    pub(crate) popped: Term,
    pub(crate) popped_peak: Term,
    /// Bytes of one copy of all messages over the retention period.
    pub(crate) retained: Term,
}

/// Computes the demand and writes its lines, which are the same in both models.
pub(crate) fn demand(inputs: &Inputs, sheet: &mut Worksheet) -> Demand {
    let load = &inputs.load;
    sheet.select_section(POSSIBLE);
    let pushed = sheet.line("pushed", Unit::PerDay, &load.topics * &load.messages_per_topic);
    let pushed_peak = sheet.line("peak push rate", Unit::PerSecond, &pushed * &load.peak);
    let popped = &load.consumers * &load.topics_per_consumer * &load.messages_per_topic;
    let popped = sheet.line("popped", Unit::PerDay, popped);
    let popped_peak = sheet.line("peak pop rate", Unit::PerSecond, &popped * &load.peak);
    let daily = sheet.line("storage per day", Unit::BytesPerDay, &pushed * &load.message_size);
    let retained = sheet.line("retained storage", Unit::Bytes, &daily * &load.retention);
    Demand { pushed, pushed_peak, popped, popped_peak, retained }
}
