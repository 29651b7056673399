//! The lag that the console has observed, and its chart. Samples are taken only when a page requests a status.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lru::LruCache;
use maud::{Markup, html};
use tokio::time::Instant;

use crate::format;

const SUBSCRIPTIONS_MAX: NonZeroUsize = NonZeroUsize::new(512).unwrap();
const WINDOW: Duration = Duration::from_secs(15 * 60);
/// The minimum time between two samples of a subscription.
const SPACING: Duration = Duration::from_secs(2);
/// The chart does not connect samples that are further apart than this.
const GAP: Duration = Duration::from_secs(60);

/// The edges of the plot within the chart, in the units of its `viewBox`.
const LEFT: f64 = 72.0;
const RIGHT: f64 = 1_190.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 160.0;

/// Times and lags in messages, oldest first.
type Samples = VecDeque<(Instant, u64)>;

/// The lag of recently viewed subscriptions during the last 15 minutes, by topic and consumer.
#[derive(Debug)]
pub(crate) struct LagHistory(Mutex<LruCache<(String, String), Samples>>);

impl Default for LagHistory {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(SUBSCRIPTIONS_MAX)))
    }
}

impl LagHistory {
    fn lock(&self) -> MutexGuard<'_, LruCache<(String, String), Samples>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record(&self, topic: &str, consumer: &str, lag_messages: u64) {
        let (mut all, now) = (self.lock(), Instant::now());
        let samples = all.get_or_insert_mut((topic.to_owned(), consumer.to_owned()), Samples::new);
        samples.retain(|(at, _)| now - *at <= WINDOW);
        match samples.back_mut() {
            Some((at, lag)) if now - *at < SPACING => *lag = lag_messages,
            _ => samples.push_back((now, lag_messages)),
        }
    }

    /// Returns the chart as SVG. All users share the history, so the caller must have read the subscription's status
    /// with the user's token.
    pub(crate) fn chart(&self, topic: &str, consumer: &str) -> Markup {
        let key = (topic.to_owned(), consumer.to_owned());
        let samples: Vec<_> = self.lock().get(&key).into_iter().flatten().copied().collect();
        chart(&samples)
    }
}

fn chart(samples: &[(Instant, u64)]) -> Markup {
    let (Some(&(first, _)), Some(&(last, lag))) = (samples.first(), samples.last()) else { return html! {} };
    let span = [60, 120, 240, 600].into_iter().find(|span| (last - first).as_secs() < *span);
    let span = span.unwrap_or(WINDOW.as_secs());
    let top = axis_top(samples.iter().map(|(_, lag)| *lag).max().unwrap_or(0));
    let x = |age: Duration| (RIGHT - (RIGHT - LEFT) * age.as_secs_f64() / span as f64).round();
    let y = |lag: u64| (BOTTOM - (BOTTOM - TOP) * lag as f64 / top as f64).round();
    let label =
        format!("Lag over the last {}, now {}", format::seconds(span), format::plural(lag, "message"));
    html! {
        svg.chart viewBox="0 0 1200 190" role="img" aria-label=(label) {
            @for tick in [0, top / 2, top] {
                line x1=(LEFT) x2=(RIGHT) y1=(y(tick)) y2=(y(tick)) {}
                text x=(LEFT - 10.0) y=(y(tick) + 4.0) text-anchor="end" { (format::count(tick)) }
            }
            text x=(LEFT) y="182" { (format::seconds(span)) " ago" }
            text x=((LEFT + RIGHT) / 2.0) y="182" text-anchor="middle" { (format::seconds(span / 2)) " ago" }
            text x=(RIGHT) y="182" text-anchor="end" { "now" }
            @for run in samples.chunk_by(|a, b| b.0 - a.0 <= GAP) {
                @let points: Vec<_> = run.iter().map(|(at, lag)| format!("{},{}", x(last - *at), y(*lag))).collect();
                @let points = points.join(" ");
                @let (start, end) = (x(last - run[0].0), x(last - run[run.len() - 1].0));
                polygon points=(format!("{start},{BOTTOM} {points} {end},{BOTTOM}")) {}
                polyline points=(points) {}
                circle cx=(end) cy=(y(run[run.len() - 1].1)) r="3.5" {}
            }
        }
    }
}

/// Returns a round, even number that is at least `highest`.
fn axis_top(highest: u64) -> u64 {
    let power = 10_u64.pow(highest.max(1).ilog10());
    let mut tops = [2, 4, 6, 8, 10].into_iter().map(|factor| power.saturating_mul(factor));
    tops.find(|top| *top >= highest).unwrap_or(highest)
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn chart_scales_the_samples_and_leaves_gaps_open() {
        let history = LagHistory::default();
        history.record("t", "c", 0);
        advance(Duration::from_secs(30)).await;
        history.record("t", "c", 400);
        assert!(history.chart("t", "c").0.contains(r#"<polyline points="631,160 1190,10">"#));
        advance(GAP * 2).await;
        history.record("t", "c", 1);
        assert_eq!(history.chart("t", "c").0.matches("<polyline").count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn history_is_bounded() {
        let history = LagHistory::default();
        for index in 0..2_000 {
            history.record("t", "c", index);
            history.record("t", &index.to_string(), index);
            advance(Duration::from_secs(1)).await;
        }
        assert_eq!(history.lock().len(), SUBSCRIPTIONS_MAX.get());
        assert!(history.lock().iter().all(|(_, samples)| samples.len() <= 451));
    }
}
