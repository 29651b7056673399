//! The roles that a store can have in a bucket.

/// The relation of a store to a bucket that it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BucketRole {
    /// The store accepts pushes and reads, and its copy counts for durability.
    Replica,
    /// The store copies the bucket, and becomes a replica at the switch. Its copy does not count.
    Learner,
    /// The store was a replica until the switch. It only serves its records to the replicas.
    Leaver,
}

impl BucketRole {
    /// Returns the role's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Replica => "replica",
            Self::Learner => "learner",
            Self::Leaver => "leaver",
        }
    }
}
