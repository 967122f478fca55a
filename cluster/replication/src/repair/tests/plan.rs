//! Who copies a sealed segment, and who deletes one.

use std::collections::BTreeMap;

use mainstem_log::SegmentInfo;
use mainstem_metadata::{Complete, Image, PartitionRecord, SegmentState};
use mainstem_record::{BrokerId, Offset, TimestampMs};

use super::node::{Meta, first, partition};
use crate::repair::plan::{PartitionView, RepairStep};

/// A segment that is sealed on 1, 2 and 3, before one that is open on 1, 2 and 4.
fn moved() -> (Image, PartitionRecord) {
    let meta = Meta::default();
    meta.create();
    meta.register(4);
    let (image, mut record) = ((*meta.image()).clone(), (*meta.record()).clone());
    let mut sealed = record.active().expect("open").clone();
    let mut open = sealed.clone();
    (sealed.state, sealed.end) = (SegmentState::Sealed, Some(Offset(5)));
    let complete = [1, 2, 3].map(first).map(|member| Complete {
        broker: member.broker,
        incarnation: member.incarnation,
        durable: true,
        corrupt: false,
    });
    sealed.complete = complete.to_vec();
    (open.id, open.base) = (meta.draw_segment(), Offset(5));
    open.replicas = [1, 2, 4].map(BrokerId).to_vec();
    record.segments = [sealed, open].into_iter().collect();
    (image, record)
}

/// What broker 4 does about the sealed segment.
fn step(
    image: &Image,
    record: &PartitionRecord,
    held: bool,
    needs_history: bool,
) -> Option<RepairStep> {
    with_view(image, record, held, needs_history, |view| {
        view.steps().pop()
    })
}

/// Calls `inspect` with the view of broker 4, whose log does not know the sealed segment's timestamp.
fn with_view<T>(
    image: &Image,
    record: &PartitionRecord,
    held: bool,
    needs_history: bool,
    inspect: impl FnOnce(&PartitionView<'_>) -> T,
) -> T {
    let sealed = record.segments.front().expect("sealed");
    let here = SegmentInfo {
        id: sealed.id,
        base: sealed.base,
        end: sealed.end,
        epoch: sealed.epoch,
        compacted_from: None,
        bytes: 0,
        max_timestamp: TimestampMs::NONE,
        held,
        created_wall_ms: 0,
        newest_ms: None,
    };
    let view = PartitionView {
        image,
        me: first(4),
        id: partition(),
        topic: image.topic("t").expect("created"),
        record,
        needs_history,
        requested: None,
        segments: &[here],
        damaged: &BTreeMap::new(),
    };
    inspect(&view)
}

#[test]
fn log_is_told_only_the_timestamps_that_it_lacks() {
    let (image, mut record) = moved();
    let mut undated = |max_timestamp, held| {
        let segments = record.segments.iter().cloned();
        let dated = segments.map(|segment| mainstem_metadata::SegmentRecord {
            max_timestamp,
            ..segment
        });
        record.segments = dated.collect();
        with_view(&image, &record, held, false, |view| view.undated().len())
    };
    assert_eq!(undated(TimestampMs(7), false), 1);
    assert_eq!(undated(TimestampMs(7), true), 0);
    assert_eq!(undated(TimestampMs::NONE, false), 0);
}

#[test]
fn history_is_copied_only_for_missing_copies_and_one_offline_broker_is_waited_for() {
    let (image, record) = moved();
    let waits = |change: &dyn Fn(i32, &mut mainstem_metadata::Broker)| {
        let mut image = image.clone();
        for id in 1..=3 {
            change(id, image.brokers.get_mut(&BrokerId(id)).expect("known"));
        }
        match step(&image, &record, false, false) {
            Some(RepairStep::Copy(wanted)) => Some(wanted.is_spare),
            other => other.map(|step| panic!("{step:?}")),
        }
    };
    assert_eq!(waits(&|_, _| {}), None);
    assert_eq!(waits(&|id, it| it.fenced = id == 3), Some(true));
    assert_eq!(waits(&|id, it| it.fenced = id >= 2), Some(false));
    assert_eq!(waits(&|id, it| it.lost = id == 3), Some(false));
    assert_eq!(waits(&|id, it| it.decommissioning = id == 3), Some(false));
    let compacted = step(&image, &record, false, true);
    assert!(
        matches!(&compacted, Some(RepairStep::Copy(wanted)) if !wanted.is_spare),
        "{compacted:?}"
    );
}

#[test]
fn a_copy_that_metadata_does_not_list_is_deleted() {
    let (image, record) = moved();
    let sealed = record.segments.front().expect("sealed").id;
    assert_eq!(
        step(&image, &record, true, false),
        Some(RepairStep::Release(sealed))
    );
}
