//! Checks I14 for backups: a restore has all records and the offset of a transaction, or none of them. Its aborted records are no
//! backlog.

use std::collections::{BTreeMap, BTreeSet};

use trunkline_api::{Status, v1};
use trunkline_types::invariants::ATOMIC_TRANSACTIONS;

use super::ledger::{CONSUMER, Ledger};
use crate::calls::text;
use crate::features::backup_tool::BackupTool;
use crate::features::clients::describe;
use crate::features::kafka_client::parse_record;
use crate::oracle::{TRANSACTION_RECORDS, TransactionCommit};

/// The number of backups. Each after the first is incremental.
const BACKUPS: usize = 3;

/// Backs up the topics while `load` runs, which must never end, and checks a restore of each backup. The topics must have one
/// producer, and their subscriptions no consumer.
pub(crate) async fn check_backups(ledger: &Ledger, load: impl Future<Output = ()>) {
    let topics = Vec::from_iter(ledger.topics.iter().map(String::as_str));
    let tool = BackupTool::new(&ledger.clients, &topics);
    let checks = async {
        for round in 0..BACKUPS {
            // A restore is slow until the cluster has recovered, and calls are retried only for a while after that.
            ledger.clients.recover();
            let findings = Box::pin(check_backup(ledger, &tool, round)).await;
            for finding in findings.unwrap_or_else(|error| vec![describe(&error)]) {
                ledger.clients.report(ATOMIC_TRANSACTIONS, finding);
            }
        }
    };
    tokio::select! { biased; () = checks => {}, () = Box::pin(load) => unreachable!("the load runs forever") }
}

async fn check_backup(ledger: &Ledger, tool: &BackupTool<'_>, round: usize) -> Result<Vec<String>, Status> {
    let confirmed = ledger.history(|history, _| {
        let all = (0_u32..).zip(&history.all);
        Vec::from_iter(
            all.filter(|(_, one)| one.commit == TransactionCommit::Confirmed).map(|(index, _)| index),
        )
    });
    tool.create().await?;
    let names = ledger.topics.clone().map(|topic| format!("{topic}-restored-{round}"));
    for (topic, name) in ledger.topics.iter().zip(&names) {
        tool.restore(topic, name).await?;
    }
    let restored = BackupTool::new(&ledger.clients, &names.each_ref().map(String::as_str)).create().await?;
    let mut records = BTreeMap::<u32, BTreeSet<u32>>::new();
    for received in
        restored.messages.iter().filter(|saved| !saved.aborted).filter_map(|saved| saved.received.as_ref())
    {
        let (index, number) = parse_record(&text(received));
        records.entry(index).or_default().insert(number);
    }

    let mut findings = Vec::new();
    for (index, numbers) in
        records.iter().filter(|(_, numbers)| numbers.len() != TRANSACTION_RECORDS as usize)
    {
        findings.push(format!("a restore has only the records {numbers:?} of transaction {index}"));
    }
    if let Some(index) = confirmed.iter().find(|index| !records.contains_key(index)) {
        findings.push(format!("a restore lacks transaction {index}, which had committed before its backup"));
    }
    let offset = restored.offsets.iter().flat_map(|saved| &saved.offsets).map(|one| one.offset).next();
    let last = records.keys().next_back().map(|index| i64::from(*index));
    if offset != last {
        findings.push(format!("a restore has the offset {offset:?}, but its last transaction is {last:?}"));
    }
    let mut lag = 0;
    for topic in names {
        let request =
            v1::GetSubscriptionRequest { topic, consumer: CONSUMER.to_owned(), without_status: false };
        let found = ledger.clients.call(v1::pop_service::GET_SUBSCRIPTION, &request).await?;
        lag += found.status.unwrap_or_default().lag_messages;
    }
    let count: usize = records.values().map(BTreeSet::len).sum();
    if lag != count as u64 {
        findings.push(format!("a restore has {count} unread records, but the lag {lag}"));
    }
    Ok(findings)
}
