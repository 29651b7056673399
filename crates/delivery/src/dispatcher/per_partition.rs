//! A value for each partition of a topic, in little memory if neighbors have equal ones.

use trunkline_types::Partition;

/// Maps each partition to a value. It stores only the values that differ from that of the partition before, and does not
/// know the number of partitions.
#[derive(Clone, Debug)]
pub struct PerPartition<T> {
    first: T,
    /// In ascending order. Each value applies up to the partition of the next one.
    changes: Vec<(Partition, T)>,
}

impl<T: PartialEq> PerPartition<T> {
    /// Creates a map in which all partitions have the value `first`.
    pub fn new(first: T) -> Self {
        Self { first, changes: Vec::new() }
    }

    /// Sets the value of `partition` and of all later ones.
    ///
    /// # Panics
    /// If another value starts at `partition` or a later one.
    pub fn set_from(&mut self, partition: Partition, value: T) {
        assert!(self.changes.last().is_none_or(|(last, _)| *last < partition), "partitions are set in order");
        if partition == Partition::FIRST {
            self.first = value;
        } else if *self.get(partition) != value {
            self.changes.push((partition, value));
        }
    }

    /// Returns the value of `partition`.
    pub fn get(&self, partition: Partition) -> &T {
        let count = self.changes.partition_point(|(from, _)| *from <= partition);
        self.changes[..count].last().map_or(&self.first, |(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::PartitionCount;

    use super::*;

    #[test]
    fn equal_neighbors_share_a_value() {
        let (values, mut map) = ([7, 7, 8, 8, 8, 7], PerPartition::new(0));
        for (partition, value) in PartitionCount::MAX.partitions().zip(values) {
            map.set_from(partition, value);
        }
        let found = PartitionCount::MAX.partitions().take(values.len()).map(|partition| *map.get(partition));
        assert_eq!(Vec::from_iter(found), values);
        assert_eq!(map.changes.len(), 2);
    }
}
