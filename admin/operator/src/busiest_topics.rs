//! Ranks MQTT topics by rate.
//!
//! No node counts messages by MQTT topic, because that would put a map of unbounded size on the path
//! of a message. So a request sums up the last seconds of the log, with the caller's rights.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use mainstem_admin_types::{
    common::Error,
    mqtt::{MqttTopicRate, Ranking, check_ranking_limit},
    operator::{Grouping, Origin, ReadRecords, Search, Selector, Start},
};
use mainstem_broker_core::Caller;

use super::Operator;

const SECOND_MS: i64 = 1_000;
const WINDOW_S: i64 = 10;
/// The time after which no further page of summaries is read.
const READ_TIME: Duration = Duration::from_millis(700);
/// The memory of the counted topics from which no further page of summaries is read.
const COUNTS_BYTES_MAX: usize = 64 << 20;
/// The memory of one counted topic, without the name.
const COUNT_BYTES: usize = 64;

fn highest(counts: BTreeMap<String, u64>, limit: usize) -> Vec<MqttTopicRate> {
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    let rates = counts.into_iter().map(|(topic, count)| MqttTopicRate {
        topic,
        messages_per_second: count as f64 / WINDOW_S as f64,
    });
    rates.take(limit).collect()
}

impl Operator {
    /// Returns the `limit` MQTT topics under `filter` that had most messages in the last ten seconds.
    ///
    /// # Errors
    /// As [`Self::summaries`], or [`Error::Invalid`] for a bad limit.
    pub async fn busiest_mqtt_topics(
        &self,
        caller: &Caller,
        filter: String,
        limit: usize,
    ) -> Result<Ranking<MqttTopicRate>, Error> {
        check_ranking_limit(limit)?;

        let env = &self.core().env;
        let deadline = env.now() + READ_TIME;
        let end_ms = env.wall_ms() / SECOND_MS * SECOND_MS;
        let window = end_ms - WINDOW_S * SECOND_MS..end_ms;
        let mut read = ReadRecords {
            selector: Selector::Filter(filter),
            start: Start::Forward(Origin::TimeMs(window.start)),
            until: None,
            limit,
            bytes_max: 0,
            search: Search {
                is_seek: true,
                ..Search::default()
            },
        };
        // A Kafka producer sets any timestamp, and the steps reveal the records outside the window.
        let grouping = Grouping {
            field: None,
            step_ms: Some(SECOND_MS),
            is_merged: false,
            is_by_arrival: true,
        };

        let mut counts = BTreeMap::<String, u64>::new();
        let mut bytes = 0;
        let complete = loop {
            let page = Box::pin(self.summaries(caller, &read, grouping.clone())).await?;
            for summary in page.items {
                if window.contains(&summary.time_ms) {
                    let count = counts.entry(summary.name).or_insert_with_key(|name| {
                        bytes += COUNT_BYTES + name.len();
                        0
                    });
                    *count += summary.count;
                }
            }

            if !page.more || env.now() >= deadline || bytes >= COUNTS_BYTES_MAX {
                break !page.more && page.unavailable.is_empty();
            }
            read.start = Start::Cursor(page.next);
            read.until.get_or_insert(page.tail);
        };

        let items = env
            .blocking("rank topics", move || highest(counts, limit))
            .await;
        Ok(Ranking {
            items: items.ok_or_else(|| Error::Unavailable("the node is stopping".to_owned()))?,
            window_ms: window.end.abs_diff(window.start),
            complete,
            unreachable: Vec::new(),
        })
    }
}
