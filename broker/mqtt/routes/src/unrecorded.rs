//! Decides a first level that may have gone to the overflow topic without a record in the metadata.
//! The record may be missing because of a crash, because another node has yet to write it, or
//! because there was no room.
//!
//! The overflow topic itself is then the evidence. A level gets its own Kafka topic only if the
//! overflow topic has no publish of the level, so that no subscriber has to read one MQTT topic
//! from two partitions. Otherwise only an explicitly created topic takes the level, by a move.
//!
//! A publish that is in flight as its level gets a Kafka topic is either found by the search or
//! routed again. At QoS 0 it can be dropped instead, and is counted as `shed`.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_core::{ErrorCode, Isolation};
use mainstem_broker_mapping::topic::split_first_level;
use mainstem_broker_mqtt_base::{
    PublishError, advanced,
    limits::{FOLLOW_READ_BYTES, RETRY_PAUSE},
    partitions_of,
    scan::{Scan, inspect},
};
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_log::{LabelFilters, Read};
use mainstem_metadata::{Image, apply::has_room_for_route};
use mainstem_record::PartitionId;
use tokio::sync::oneshot;

use super::Router;

// === impl Router ===

impl Router {
    /// Whether `level` is about to get a Kafka topic of its own, and may have overflowed before.
    pub(super) fn needs_search(&self, image: &Image, level: &str) -> bool {
        self.may_have_overflowed(image)
            && has_room_for_route(image)
            && !image.routes.contains_key(level)
            && match image.topic(level) {
                Some(own) => !self.diverts(image, own),
                None => !self.is_full(image) && self.may_create(image),
            }
    }

    /// Decides `level` in a separate task, so that a long search finishes even if the clients give
    /// up.
    pub(super) async fn decide_by_log(self: &Arc<Self>, level: &str) -> Result<(), PublishError> {
        let turn = self.searching.clone().lock_owned().await;
        if self.core.image().routes.contains_key(level) {
            return Ok(());
        }
        let this = self.clone();
        let level = level.to_owned();
        let (done, result) = oneshot::channel();
        self.core.spawn("mqtt routes", async move {
            let deciding = Box::pin(this.search_and_decide(&level));
            if let Some(decided) = this.core.stop.run_until_cancelled(deciding).await {
                let _ = done.send(decided);
            }
            drop(turn);
        });
        let stopping = |_| PublishError::Transient("the node is stopping".to_owned());
        result.await.map_err(stopping)?
    }

    async fn search_and_decide(self: &Arc<Self>, level: &str) -> Result<(), PublishError> {
        self.record_mark().await?;
        let had_topic = self.core.image().topic(level).is_some();
        let mut stays = self.has_overflowed(level).await?;
        let image = self.core.image();
        // Only the level's Kafka topic keeps further publishes from the overflow topic.
        if !stays && !had_topic {
            if image.topic(level).is_none() && self.may_create(&image) {
                self.create(level).await?;
            }
            stays = self.has_overflowed(level).await?;
        }
        if stays {
            return self.record_overflowed(level).await;
        }
        let _turn = self.deciding.lock().await;
        self.decide_level(&self.core.image(), level).await
    }

    /// Whether `level` has to stay in the overflow topic. If this node knows the level's Kafka
    /// topic, no publish of the level is stored in the overflow topic after the search.
    async fn has_overflowed(&self, level: &str) -> Result<bool, PublishError> {
        let version = self.core.image().version;
        // A node that knows the level's Kafka topic does not start sending the level to the
        // overflow topic.
        self.wait_for_nodes(version, false).await;
        let image = self.core.image();
        if let Some(overflow) = image.topic(OVERFLOW_TOPIC) {
            let topics = [&**overflow];
            let fenced = self.fence_topics(&topics, version, 0).await;
            fenced.map_err(|error| PublishError::Transient(error.message))?;
        }
        // A level that is in both topics was moved by a release before 0.3.0, and must not move
        // back.
        Ok(self.has_publishes(OVERFLOW_TOPIC, level).await?
            && !self.has_publishes(level, level).await?)
    }

    /// Whether a Kafka topic has a committed publish of `level` that no route matches.
    async fn has_publishes(&self, kafka_topic: &str, level: &str) -> Result<bool, PublishError> {
        let image = self.core.image();
        let Some(topic) = image.topic(kafka_topic) else {
            return Ok(false);
        };
        for partition in partitions_of(topic) {
            let how = Scan {
                partition,
                core: &self.core,
                drops: &self.drops,
                kafka_topic,
                image: &image,
            };
            let found = self.search(&how, level).await;
            if found.map_err(|code| self.unsearchable(partition, code))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn unsearchable(&self, id: PartitionId, code: ErrorCode) -> PublishError {
        let name = self.core.node.partition_name(id);
        PublishError::Transient(format!("partition {name}: {code}"))
    }

    /// Searches one partition, reading only the records of `level`.
    async fn search(&self, how: &Scan<'_>, level: &str) -> Result<bool, ErrorCode> {
        let ends = self.core.routing.leader_ends(how.partition).await?;
        let mut from = ends.log_start;
        let end = ends.committed_end;
        let filters = LabelFilters::new([format!("{level}/#").as_str()]);

        let mut is_found = false;
        while from < end && !is_found {
            let reader = self.core.routing.reader_when_open(how.partition).await?;
            let read = Read {
                from,
                bytes_max: FOLLOW_READ_BYTES,
                at_least_one_batch: true,
                end,
            };
            let found = reader
                .read_matching(&filters, read, Isolation::ReadUncommitted)
                .await;
            let Some((chunk, _)) = advanced(found, from) else {
                self.core.env.sleep(RETRY_PAUSE).await;
                continue;
            };

            inspect(how, &chunk, from, &mut String::new(), |scanned| {
                is_found = split_first_level(scanned.topic).0 == level
                    && scanned.view.publisher().is_some()
                    && how.image.mqtt_routes.find(scanned.topic).is_none();
                if is_found {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });

            from = chunk.next;
            tokio::task::yield_now().await;
        }
        Ok(is_found)
    }
}
