//! Message IDs that include their partition, as a dispatcher's inputs and outputs have them.

use trunkline_types::{MessageId, Partition, PartitionedId};

/// Returns the [packed](PartitionedId::pack) form of message `id` of `partition`. In partition 0, that is `id` itself.
pub fn pack(partition: Partition, id: MessageId) -> MessageId {
    MessageId(PartitionedId { partition, id }.pack())
}

/// Reverses [`pack`]. An invalid value, which a forged token can have, is returned unchanged as an ID of partition 0.
pub fn unpack(packed: MessageId) -> PartitionedId {
    PartitionedId::unpack(packed.0).unwrap_or(PartitionedId { partition: Partition::FIRST, id: packed })
}
