//! `link rewind` at the node that runs the link.
//!
//! A remote that was restored from a backup lacks records that it had acknowledged. A rewind stores
//! a checkpoint with earlier positions, from which the link starts again. The same checkpoint has
//! the former positions, so that every later run knows which records it sends for the second time,
//! and [marks](mainstem_broker_mapping::resent) them (I-LINK-7).
//!
//! Such a record brings the remote no value. So it counts as sent for a refill, and for the
//! conflicts of two-way topics.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use mainstem_admin_types::links::ResendCounts;
use mainstem_broker::{Image, LinkView};
use mainstem_record::{Offset, PartitionId, TimestampMs};

use crate::{
    failure::Failure,
    metrics::Skip,
    outbox::{Body, Item, Source},
    running::Running,
    scan::Scan,
};

/// The time for which the records of a rewind are counted.
const COUNT_WAIT: Duration = Duration::from_secs(3);

/// Makes a link send its records from `time` on again, unless `is_dry_run`. Counts these records.
pub(crate) async fn run(
    link: &Running,
    time: TimestampMs,
    is_dry_run: bool,
) -> Result<ResendCounts, Failure> {
    let image = link.broker.image();
    let targets = targets(link, &image, time).await?;
    let ranges = if is_dry_run {
        link.outbox.sent().ranges_from(&targets)
    } else {
        link.rewind(&targets, None).await?
    };
    Ok(count(link, &image, ranges).await)
}

/// Returns the first offset from `time` on in each partition that the link has read. The records
/// before the link's start were never meant for the remote.
async fn targets(
    link: &Running,
    image: &Image,
    time: TimestampMs,
) -> Result<BTreeMap<PartitionId, Offset>, Failure> {
    let selection = &link.selection;
    let positions = link.outbox.sent().offsets;

    let mut targets = BTreeMap::new();
    for (id, topic, first) in selection.partitions(image) {
        if !positions.contains_key(&id) || !selection.is_open(topic) {
            continue;
        }
        let Some(offset) = selection.node.leader_offset_at(id, time).await else {
            let partition = selection.node.partition_name(id);
            return Err(Failure::retry(format!(
                "failed to search partition {partition}, so nothing was changed; try again"
            )));
        };
        targets.insert(id, offset.max(first).max(link.feeds.start(id)));
    }
    Ok(targets)
}

/// Counts the records in `ranges`, as far as they can be read within [`COUNT_WAIT`].
async fn count(
    link: &Running,
    image: &Image,
    ranges: BTreeMap<PartitionId, Range<Offset>>,
) -> ResendCounts {
    let env = &link.remote.env;
    let deadline = env.now() + COUNT_WAIT;
    let selection = &link.selection;

    let mut counts = ResendCounts::default();
    for (id, mut range) in ranges {
        let Some((view, topic)) = selection.view.as_ref().zip(image.topic_by_id(id.topic)) else {
            continue;
        };
        let from = Source {
            topic: topic.name.as_str().into(),
            partition: id,
            offset: range.start,
        };

        if let Ok(scan) = Scan::new(selection, image, view.labels(topic), from) {
            let mut scan = scan.up_to(range.end);
            while let Some(left) = deadline.checked_sub(env.now())
                && let Ok(Ok(Some(items))) = env.timeout(left, Box::pin(scan.next())).await
            {
                add_items(&mut counts, link, view, items);
            }
            range.start = scan.position().min(range.end);
        }
        counts.uncounted += image.count_offsets(id, range).unsigned_abs();
    }
    counts
}

fn add_items(counts: &mut ResendCounts, link: &Running, view: &LinkView, items: Vec<Item>) {
    let time = link.remote.env.timeline();
    for item in items {
        let Item::Record(source, timestamp_ms, Body::Message(message)) = item else {
            continue;
        };

        let stored = (&*message, source.partition.topic);
        let freshness = &link.outbox.freshness;
        let skip = if let Some(why) = freshness.staleness_of_resent(&message, timestamp_ms) {
            Some(why)
        } else if view.may_read(Some(stored)) == Ok(false) {
            Some(Skip::NotAuthorized)
        } else {
            message.has_expired(&time).then_some(Skip::Expired)
        };

        if let Some(why) = skip {
            *counts.skipped.entry(why.label().to_owned()).or_default() += 1;
        } else {
            counts.records += 1;
            let oldest_ms = counts.oldest_ms.get_or_insert(timestamp_ms);
            *oldest_ms = timestamp_ms.min(*oldest_ms);
        }
    }
}
