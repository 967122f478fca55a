//! Ranks the connected devices by the rate at which they publish.
//!
//! A connection keeps only totals, because a rate would cost a clock reading for each message, or a
//! timer on an idle node. So a request reads the totals twice, a short window apart.

use std::{cmp::Reverse, collections::BTreeMap, ops::RangeInclusive, sync::Arc, time::Duration};

use mainstem_admin_types::{
    common::Error,
    mqtt::{Counters, DeviceRate, Ranking, check_ranking_limit},
};
use mainstem_env::BoxFuture;
use tokio::sync::Semaphore;

use super::{
    AdminParts, MqttAdmin,
    rpc::{Answer, Request},
};
use crate::session::state::{SessionEntry, connection::ConnectionCounters};

/// The allowed windows. The longest is half of the time that a node has to answer.
const WINDOWS_MS: RangeInclusive<u64> = 100..=5_000;
/// The number of rankings that a node measures at once. Each takes 48 bytes per connection.
const CONCURRENT_MAX: usize = 4;

/// Bounds the memory of concurrent rankings.
pub(crate) struct RankingGate(Semaphore);

/// The totals of one connection at the start of the window.
struct CounterSample {
    entry: Arc<SessionEntry>,
    counters: Arc<ConnectionCounters>,
    before: Counters,
}

impl Default for RankingGate {
    fn default() -> Self {
        Self(Semaphore::new(CONCURRENT_MAX))
    }
}

/// Returns the rate of an `amount` that came in `messages`, in tenths per second. A single message
/// gives no rate, because the next one may follow in a second or in a day.
fn tenths_per_second(amount: u64, messages: u64, elapsed: Duration) -> Option<u64> {
    (messages > 1).then(|| (amount as f64 * 10.0 / elapsed.as_secs_f64()).round() as u64)
}

impl CounterSample {
    fn of(entry: Arc<SessionEntry>) -> Option<Self> {
        let counters = entry.state.lock().details()?.counters.clone();
        Some(Self {
            before: counters.read(),
            entry,
            counters,
        })
    }

    fn rate(&self, after: Counters, elapsed: Duration, node: i32) -> DeviceRate {
        let per_second =
            |amount, messages| Some(tenths_per_second(amount, messages, elapsed)? as f64 / 10.0);
        let published = after.messages_in - self.before.messages_in;
        let delivered = after.messages_out - self.before.messages_out;
        DeviceRate {
            client_id: self.entry.client_id.to_string(),
            node,
            address: self.entry.state.lock().caller().address,
            messages_in_per_second: per_second(published, published),
            bytes_in_per_second: per_second(after.bytes_in - self.before.bytes_in, published),
            messages_out_per_second: per_second(delivered, delivered),
            messages_in: after.messages_in,
        }
    }
}

/// Measures this node's connections, and returns the `limit` busiest.
pub(super) async fn here(parts: &AdminParts, window_ms: u64, limit: usize) -> Vec<DeviceRate> {
    let _permit = parts.rankings.0.acquire().await;
    let env = &parts.core.env;
    let node = parts.core.node_id().0;

    let mut runs = Vec::new();
    for entries in parts.sessions.sessions.entries.runs() {
        let samples: Vec<_> = entries.into_iter().filter_map(CounterSample::of).collect();
        runs.push((env.now(), samples));
        tokio::task::yield_now().await;
    }

    let mut busiest = BTreeMap::new();
    for (began, samples) in runs {
        match (began + Duration::from_millis(window_ms)).checked_sub(env.now()) {
            Some(left) => env.sleep(left).await,
            None => tokio::task::yield_now().await,
        }

        let elapsed = env.now().saturating_sub(began);
        for sample in samples {
            let after = sample.counters.read();
            let published = after.messages_in - sample.before.messages_in;
            let rate = tenths_per_second(published, published, elapsed);
            let rank = (rate, after.messages_in, Reverse(sample.entry.number));
            if busiest.len() >= limit {
                if busiest.keys().next().is_some_and(|lowest| rank < *lowest) {
                    continue;
                }
                busiest.pop_first();
            }
            busiest.insert(rank, sample.rate(after, elapsed, node));
        }
    }

    busiest.into_values().rev().collect()
}

impl MqttAdmin {
    /// Measures all connections for `window_ms`, and returns the `limit` devices that publish most.
    /// Among equal rates, the higher total comes first.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad window or limit.
    pub fn busiest_devices(
        &self,
        window_ms: u64,
        limit: usize,
    ) -> BoxFuture<'_, Result<Ranking<DeviceRate>, Error>> {
        Box::pin(async move {
            check_ranking_limit(limit)?;
            if !WINDOWS_MS.contains(&window_ms) {
                let (min, max) = WINDOWS_MS.into_inner();
                return Err(Error::Invalid(format!(
                    "the window must be from {min} to {max} ms"
                )));
            }
            let answers = self.ask_all(Request::Busiest { window_ms, limit }).await;
            let mut items = Vec::new();
            for (_, answer) in answers.answered {
                if let Answer::Busiest(part) = answer {
                    items.extend(part);
                }
            }
            let rate = |device: &DeviceRate| device.messages_in_per_second.unwrap_or(0.0);
            items.sort_by(|one, other| {
                let by_rate = rate(other).total_cmp(&rate(one));
                by_rate.then_with(|| other.messages_in.cmp(&one.messages_in))
            });
            items.truncate(limit);
            Ok(Ranking {
                items,
                window_ms,
                complete: answers.unreachable.is_empty(),
                unreachable: answers.unreachable,
            })
        })
    }
}
