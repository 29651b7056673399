//! Selects the backup and the topics of a restore.

use trunkline_types::access::AccessPolicy;

use crate::error::Error;
use crate::format::{Contents, TopicEntry, TopicIndex};
use crate::location::Location;
use crate::manifest::{self, Backup, Gap, Root};

/// A backup, divided into the topics that a restore takes and those that it leaves.
pub(crate) struct Selection {
    pub(crate) backup: Backup,
    /// The topics to restore, under the names that they will get. Sorted by name.
    pub(crate) topics: Vec<TopicEntry>,
    pub(crate) others: Vec<TopicEntry>,
    /// The backup's gaps in the selected topics.
    pub(crate) missing: Vec<Gap>,
    /// The saved access policy as JSON, and the name of its object.
    policy: (Vec<u8>, String),
}

impl Selection {
    /// The arguments are as in [`RestoreOptions`](crate::RestoreOptions).
    pub(crate) async fn new(
        location: &Location,
        number: Option<u64>,
        topic: Option<&str>,
        rename: Option<&str>,
    ) -> Result<Self, Error> {
        let number = match (number, topic) {
            (None, Some(name)) => Some(newest_with(location, name).await?),
            _ => number,
        };
        let root = Root::find(location, number).await?;
        let Contents { policy, topics, .. } = root.read_contents(location).await?;
        let is_selected = |name: &str| topic.is_none_or(|selected| selected == name);
        let (mut topics, others): (Vec<_>, Vec<_>) =
            topics.into_iter().partition(|entry| is_selected(&entry.name));
        if let Some(name) = topic {
            let entry = topics.first_mut().ok_or_else(|| Error::TopicNotSaved(name.to_owned()))?;
            rename.unwrap_or(name).clone_into(&mut entry.name);
        }
        let missing = root.summary.missing.iter().filter(|gap| is_selected(&gap.topic)).cloned().collect();
        Ok(Self { backup: root.summary, topics, others, missing, policy: (policy, root.contents.name) })
    }

    /// Moves the topics called `names` to those that the restore leaves.
    pub(crate) fn skip(&mut self, names: &[String]) {
        self.others.extend(self.topics.extract_if(.., |entry| names.contains(&entry.name)));
        self.missing.retain(|gap| !names.contains(&gap.topic));
    }

    /// Returns the saved access policy.
    pub(crate) fn policy(&self) -> Result<AccessPolicy, Error> {
        let (json, object) = &self.policy;
        serde_json::from_slice(json).map_err(|problem| Error::damaged(object, problem))
    }
}

/// Returns the number of the newest backup that has a topic called `name`.
///
/// Fails if an older backup has another topic with that name, because the newer one may only exist because of a push
/// after a deletion by mistake. A topic that was restored with all its saved messages does not count as another.
async fn newest_with(location: &Location, name: &str) -> Result<u64, Error> {
    let retained = manifest::retained(location).await?;
    if retained.is_empty() {
        return Err(Error::NoBackup);
    }
    let (mut newest, mut choices) = (None, Vec::new());
    // The topic that had the name after the backups that are still to be examined.
    let mut later: Option<TopicEntry> = None;
    for number in retained.into_iter().rev() {
        let found = match find(location, number, name).await {
            // A damaged older backup must not make a newer one unusable.
            Err(Error::Damaged(_)) if newest.is_some() => continue,
            other => other?,
        };
        let Some(entry) = found else { continue };
        let is_choice = match &later {
            None => true,
            Some(later) if later.topic_id == entry.topic_id => continue,
            Some(later) => !entry.is_restored_in(&location.decode::<TopicIndex>(&later.index).await?.topic),
        };
        if is_choice {
            let (topic_id, messages) = (entry.topic_id, entry.message_count());
            choices.push(format!("--backup {number} (topic ID: {topic_id}, messages: {messages})"));
        }
        (newest, later) = (newest.or(Some(number)), Some(entry));
    }
    if choices.len() > 1 {
        return Err(Error::AmbiguousTopic { topic: name.to_owned(), choices });
    }
    newest.ok_or_else(|| Error::TopicNotSaved(name.to_owned()))
}

async fn find(location: &Location, number: u64, name: &str) -> Result<Option<TopicEntry>, Error> {
    let contents = Root::read(location, number).await?.read_contents(location).await?;
    Ok(contents.topics.into_iter().find(|entry| entry.name == name))
}
