//! Starts, wakes and stops the workers as the metadata changes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_metadata::{Image, PartitionRecord, Topic};
use mainstem_record::{Member, PartitionId, PartitionIndex};
use tokio::sync::Notify;

use super::{UploadHandle, UploadWorker, commit::CommitMetrics};
use crate::{
    partition::leading::leads_since,
    tier::{Tier, Tiering},
};

/// Changes of the metadata within this time are handled together.
const PAUSE: Duration = Duration::from_millis(10);

pub(super) async fn run(tiering: Arc<Tiering>, tier: Arc<Tier>, metrics: CommitMetrics) {
    let node = &tiering.node;
    let mut changes = node.metadata.changes();
    let mut before = Arc::new(Image::default());
    loop {
        changes.mark_unchanged();
        let image = node.image();
        {
            let mut workers = tier.uploads.workers.lock();
            stop_former(&mut workers, &image, node.me());
            for id in changed(&before, &image, node.me()) {
                let handle = workers.entry(id).or_insert_with(|| {
                    let handle = Arc::new(UploadHandle {
                        wake: Notify::new(),
                        stop: node.stop.child_token(),
                        state: Default::default(),
                    });
                    let worker =
                        UploadWorker::new(&tiering, &tier, id, handle.clone(), metrics.clone());
                    node.spawn("tier upload", Box::pin(worker.run()));
                    handle
                });
                handle.wake.notify_one();
            }
        }

        before = image;
        node.env.sleep(PAUSE).await;
        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn leads(record: &PartitionRecord, me: Member) -> bool {
    leads_since(record, me, record.epoch())
}

fn stop_former(workers: &mut BTreeMap<PartitionId, Arc<UploadHandle>>, image: &Image, me: Member) {
    workers.retain(|id, handle| {
        let is_led = image.partition(*id).is_some_and(|record| leads(record, me));
        if !is_led {
            handle.stop.cancel();
        }
        is_led
    });
}

/// Returns the partitions that `me` leads, that may have objects, and that have changed between the
/// two images.
fn changed(before: &Image, image: &Image, me: Member) -> Vec<PartitionId> {
    // A topic's description also depends on these parts of the image.
    let has_same_context = Arc::ptr_eq(&before.mqtt_routes, &image.mqtt_routes)
        && before.sparkplug_metrics == image.sparkplug_metrics
        && before.schemas.keys().eq(image.schemas.keys());

    let mut changed = Vec::new();
    let ids = if has_same_context {
        image.changed_topics(before)
    } else {
        image.topics_by_id.keys().copied().collect()
    };
    for topic in ids.into_iter().filter_map(|id| image.topic_by_id(id)) {
        if !topic.may_have_objects() {
            continue;
        }

        let old = if has_same_context {
            before.topic_by_id(topic.id)
        } else {
            None
        };
        let is_alike = |old: &&Arc<Topic>| {
            old.partitions.len() == topic.partitions.len()
                && old.configs == topic.configs
                && old.layers == topic.layers
        };
        let mut old_records = old
            .filter(is_alike)
            .into_iter()
            .flat_map(|old| &old.partitions);

        for (record, index) in topic.partitions.iter().zip(0..) {
            let is_same = old_records
                .next()
                .is_some_and(|old| Arc::ptr_eq(old, record));
            if !is_same && leads(record, me) {
                changed.push(PartitionId {
                    topic: topic.id,
                    index: PartitionIndex(index),
                });
            }
        }
    }

    changed
}
