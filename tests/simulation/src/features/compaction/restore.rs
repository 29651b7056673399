//! Copies a compacted topic with one partition through the calls of a backup and a restore.

use trunkline_api::Status;
use trunkline_api::v1::{self, SavedMessage, backup_service};

use crate::features::backup::reference;
use crate::features::clients::{CALL_TIMEOUT, Clients, non_empty};

/// The number of messages in each request of the restore.
const REQUEST_MESSAGES: usize = 16;

/// Restores the messages of `source`, which must get no new ones meanwhile, as the topic `name`.
pub(super) async fn copy(clients: &Clients, source: &str, name: &str) -> Result<(), Status> {
    let range = clients.range(source).await?;
    let source = range.topic.unwrap_or_default();
    let saved = back_up(clients, &source, range.last_id).await?;
    let ids: Vec<u64> = saved.iter().map(id_of).collect();
    let from = |index: usize| index.checked_sub(1).map_or(1, |previous| ids[previous] + 1);
    // The messages up to the one after the last gap are restored by their positions.
    let sparse = (0..ids.len()).rfind(|&index| ids[index] != from(index)).map_or(0, |index| index + 1);

    let restore = v1::TopicRestore {
        restore_id: 1,
        source_cluster_id: range.cluster_id,
        source_topic_id: source.topic_id,
        first_id: 1,
        last_id: range.last_id,
        complete: false,
        gaps: (sparse > 0).then(|| v1::RestoredGaps { below: from(sparse), messages: sparse as u64 }),
    };
    let begin = v1::BeginRestoreRequest {
        topic: name.to_owned(),
        options: source.options,
        restore: Some(restore),
        ..Default::default()
    };
    let topic = clients.call(backup_service::BEGIN_RESTORE, &begin).await?.topic.as_ref().map(reference);
    let mut index = 0;
    while index < saved.len() {
        let is_sparse = index < sparse;
        let end = (index + REQUEST_MESSAGES).min(if is_sparse { sparse } else { saved.len() });
        let request = v1::RestoreMessagesRequest {
            topic: topic.clone(),
            messages: saved[index..end].to_vec(),
            gap_position: is_sparse
                .then(|| v1::GapPosition { position: index as u64 + 1, from: from(index) }),
        };
        let next = clients.call(backup_service::RESTORE_MESSAGES, &request).await?.next_id;
        index = if is_sparse {
            usize::try_from(next - 1).unwrap_or(usize::MAX).min(sparse)
        } else {
            ids.partition_point(|&id| id < next)
        };
    }
    clients.call(backup_service::FINISH_RESTORE, &v1::FinishRestoreRequest { topic }).await.map(drop)
}

async fn back_up(clients: &Clients, topic: &v1::Topic, last_id: u64) -> Result<Vec<SavedMessage>, Status> {
    let (mut saved, mut from) = (Vec::new(), 1);
    while from <= last_id {
        let read =
            v1::ReadSavedMessagesRequest { topic: Some(reference(topic)), from, last_id, waiting: false };
        let page = clients.retry(async |client| {
            let page = client.call_with_timeout(CALL_TIMEOUT, backup_service::READ_SAVED_MESSAGES, &read);
            non_empty(page.await?.messages)
        });
        saved.extend(page.await?);
        from = saved.last().map_or(0, id_of) + 1;
    }
    Ok(saved)
}

fn id_of(saved: &SavedMessage) -> u64 {
    saved.received.as_ref().map_or(0, |received| received.message_id)
}
