//! The part of a topic's page that lists the Kafka producers that the WAN limits, with the remedy.

use maud::{Markup, html};
use trunkline_client::api::SlowProducer;

use crate::format;
use crate::layout::{Tone, notice, table};

const TITLE: &str =
    "These producers send only a few small batches at a time, and then wait for another datacenter";
const BATCHING: &str = "Let them send more records before they wait: raise `batch.size` and `linger.ms`, and do not flush \
                        after each record. Java keeps five batches in flight with `enable.idempotence=true`.";
const LOCAL_ACKS: &str = "For logs and metrics, you can instead update the topic with `--kafka-local-acks`. Producers then get \
                          no offsets, and the loss of their datacenter can lose or reorder records.";

/// Returns the card for `producers`, or nothing if there are none. `has_local_acks` is the topic's option.
pub(super) fn card(producers: &[SlowProducer], has_local_acks: bool) -> Markup {
    let remedy = if has_local_acks { BATCHING.to_owned() } else { format!("{BATCHING} {LOCAL_ACKS}") };
    let rows = producers.iter().map(|producer| {
        html! {
            td { (format::or_none(&producer.client_id)) }
            td { (producer.datacenter) }
            td.number { (format::rate(producer.messages_per_second)) }
            td.number { (format::bytes(producer.batch_bytes)) }
            td.number { (format::period(producer.latency)) }
        }
    });
    html! {
        @if !producers.is_empty() {
            section.card {
                header { h2 { "Slow Kafka producers" } }
                (notice(Tone::Warning, "Slow", TITLE, &remedy, None))
                (table(&["Client ID", "Datacenter", ">Messages/s", ">Batch size", ">Latency"], rows))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn card_escapes_names_and_offers_only_unused_remedies() {
        assert_eq!(card(&[], false).0, "");
        let producers = [SlowProducer { client_id: "<script>".to_owned(), ..SlowProducer::default() }];
        let page = card(&producers, false).0;
        assert!(page.contains("&lt;script&gt;") && page.contains("--kafka-local-acks"), "{page}");
        let page = card(&producers, true).0;
        assert!(page.contains("linger.ms") && !page.contains("--kafka-local-acks"), "{page}");
    }
}
