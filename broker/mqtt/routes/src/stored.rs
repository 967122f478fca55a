//! Checks whether the MQTT topics of a new route already have records or retained messages. The
//! route would leave such data behind in the former Kafka topic, so the operator must accept that
//! with `from_now`.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use mainstem_broker_mapping::{filter, topic, topics_near};
use mainstem_broker_mqtt_base::{
    limits::{FOLLOW_READ_BYTES, RETRY_PAUSE},
    partitions_of,
    scan::{Scan, inspect},
};
use mainstem_broker_security::AdminError;
use mainstem_config::MqttAccess;
use mainstem_env::BoxFuture;
use mainstem_log::{Read, ReadError};
use mainstem_metadata::{Image, Topic};
use mainstem_record::PartitionId;

use super::{Router, admin::invalid, boundary::unavailable};

/// The maximum bytes of records that one check reads. With more data, the route needs `from_now`.
const CHECKED_BYTES_MAX: usize = 256 << 20;
/// The longest time that one check may take. After a timeout, the route needs `from_now`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The advice that ends every rejection in this module.
const ADVICE: &str = "add the route with --from-now to leave stored data where it is";

/// The MQTT topics that have retained messages, which outlive their records.
pub trait RetainedTopics: Send + Sync {
    /// Returns the first retained topic that matches `filter` and passes `is_wanted`. First waits,
    /// up to a timeout, until this node knows all acknowledged retained messages.
    fn find<'a>(
        &'a self,
        filter: &'a str,
        is_wanted: &'a (dyn Fn(&str) -> bool + Sync),
    ) -> BoxFuture<'a, Option<Arc<str>>>;
}

/// One search for stored data.
struct StoredDataSearch<'a> {
    router: &'a Router,
    retained: &'a dyn RetainedTopics,
    image: &'a Image,
    filter: &'a str,
    bytes_left: usize,
}

/// Rejects a route with the plain `filter` if it would move a topic that has stored data.
pub(super) async fn check_none(
    router: &Router,
    retained: &dyn RetainedTopics,
    image: &Image,
    filter: &str,
) -> Result<(), AdminError> {
    let mut search = StoredDataSearch {
        router,
        retained,
        image,
        filter,
        bytes_left: CHECKED_BYTES_MAX,
    };
    let searched = router
        .core
        .env
        .timeout(CHECK_TIMEOUT, Box::pin(search.run()));
    searched.await.unwrap_or_else(|_| Err(undecided("in time")))
}

fn undecided(why: &str) -> AdminError {
    invalid(format!(
        "the filter may cover topics that already have stored data, which cannot be ruled out \
         {why}; {ADVICE}"
    ))
}

fn found(mqtt_topic: &str, place: &str) -> AdminError {
    invalid(format!(
        "the filter covers topics that already have stored data, such as {mqtt_topic} {place}; \
         {ADVICE}"
    ))
}

impl StoredDataSearch<'_> {
    async fn run(&mut self) -> Result<(), AdminError> {
        let near = topics_near(self.image, self.filter, None);
        let mut topics: Vec<_> = near.filter(|topic| self.may_hold(topic)).collect();
        topics.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        for topic in topics {
            for partition in partitions_of(topic) {
                self.search_partition(topic, partition).await?;
            }
        }
        self.search_retained().await
    }

    fn may_hold(&self, topic: &Topic) -> bool {
        let router = self.router;
        let mut routes = self.image.mqtt_routes.to_topic(&topic.name).iter();
        router.access(topic) != MqttAccess::None
            && (router.holds_by_default(self.image, self.filter, topic)
                || routes.any(|route| {
                    let own = route.pattern.plain();
                    filter::covers(own, self.filter)
                        || (!route.is_active() && filter::overlaps(own, self.filter))
                }))
    }

    /// Whether the new route would take `mqtt_topic`. A topic that an earlier route matches stays
    /// with that route, unless that route is wider.
    fn would_move(&self, mqtt_topic: &str) -> bool {
        topic::matches(self.filter, mqtt_topic) && {
            let present = self.image.mqtt_routes.find(mqtt_topic);
            present.is_none_or(|route| filter::covers(route.pattern.plain(), self.filter))
        }
    }

    async fn search_partition(&mut self, topic: &Topic, id: PartitionId) -> Result<(), AdminError> {
        let core = &self.router.core;
        let ends = core
            .routing
            .leader_ends(id)
            .await
            .map_err(|code| unavailable(core, id, code))?;
        let mut from = ends.log_start;
        let end = ends.committed_end;

        while from < end {
            if self.bytes_left == 0 {
                let mebibytes = CHECKED_BYTES_MAX >> 20;
                return Err(undecided(&format!("by reading {mebibytes} MiB")));
            }

            let reader = core
                .routing
                .reader_when_open(id)
                .await
                .map_err(|code| unavailable(core, id, code))?;
            let read = Read {
                from,
                bytes_max: FOLLOW_READ_BYTES,
                at_least_one_batch: true,
                end,
            };
            let chunk = match reader.read(read).await {
                Ok(chunk) if chunk.next > from => chunk,
                Err(
                    ReadError::OutOfRange {
                        log_start: next, ..
                    }
                    | ReadError::Damaged { end: next, .. },
                ) if next > from => {
                    from = next;
                    continue;
                }
                Err(ReadError::Removed) => return Ok(()),
                Ok(_) | Err(_) => {
                    core.env.sleep(RETRY_PAUSE).await;
                    continue;
                }
            };

            let how = Scan {
                partition: id,
                core,
                drops: &self.router.drops,
                kafka_topic: &topic.name,
                image: self.image,
            };
            let mut moved = None;
            inspect(&how, &chunk, from, &mut String::new(), |scanned| {
                if !self.would_move(scanned.topic) {
                    return ControlFlow::Continue(());
                }
                moved = Some(scanned.topic.to_owned());
                ControlFlow::Break(())
            });
            if let Some(moved) = moved {
                return Err(found(&moved, &format!("in Kafka topic {}", topic.name)));
            }

            let bytes = chunk.batches.iter().map(bytes::Bytes::len).sum();
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            from = chunk.next;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn search_retained(&self) -> Result<(), AdminError> {
        let would_move = |mqtt_topic: &str| self.would_move(mqtt_topic);
        match self.retained.find(self.filter, &would_move).await {
            Some(moved) => Err(found(&moved, "with a retained message")),
            None => Ok(()),
        }
    }
}
