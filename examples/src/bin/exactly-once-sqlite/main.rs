//! Sums payments from a topic into SQLite. Each message counts exactly once, even if the program is killed.
//!
//! The key of a message is an account, and its payload is an amount. The program stores its read position in the same
//! transaction that updates the balances, so the two cannot diverge. It needs no subscription.
//!
//! ```text
//! trunkline push payments 12 --key alice
//! cargo run -p trunkline-examples --bin exactly-once-sqlite -- payments balances.db
//! ```

mod ledger;

use std::time::Duration;

use anyhow::bail;
use ledger::Ledger;
use trunkline_examples::{connect, parse_arguments};

/// The maximum number of messages in one transaction.
const BATCH_SIZE: u32 = 100;
/// How long to wait for the next message.
const WAIT: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let (credentials, mut arguments) = parse_arguments();
    let (Some(topic), Some(file)) = (arguments.next(), arguments.next()) else {
        bail!("usage: exactly-once-sqlite TOPIC DATABASE");
    };
    let client = connect(credentials).await?;
    let mut ledger = Ledger::open(&file)?;
    loop {
        let position = ledger.position(&topic)?;
        let page = client.read(&topic, position.next, BATCH_SIZE, WAIT).await?;
        // A topic that was deleted and created again has a new topic ID, and its message IDs restart at 1.
        if position.topic_id != 0 && position.topic_id != page.topic_id {
            bail!("{topic} was recreated after {file} read from it; use a new database");
        }
        // Expired messages will never be delivered, so the balances would be wrong.
        if let Some(expired) = page.expired.first() {
            bail!("messages {} to {} of {topic} have expired", expired.from, expired.to - 1);
        }
        ledger.apply(&topic, &page)?;
    }
}
