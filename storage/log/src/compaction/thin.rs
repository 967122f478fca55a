//! Thinning rewrites sealed segments without their oldest MQTT records of QoS 0.

use std::sync::Arc;

use mainstem_record::{
    BatchHeader, MQTT_QOS_SHIFT, Offset, RecordView, RetainedBatch, SegmentId, records,
};

use super::{
    CompactError, Replacement, STEP_BYTES,
    filter::FilteredBatch,
    finish,
    output::Output,
    run, state_after,
    walk::{SourceSegment, Step, Visit, Walk},
};
use crate::{
    QOS_0_HEADER,
    partition::{Tools, shared::SharedPartition, spec::SegmentSpec},
};

/// The records that thinning removes. A later variant includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expendable {
    Qos0,
    /// Also a link's copies of QoS 0 messages, which are stored at a higher QoS.
    CopiesOfQos0,
}

/// The result that thinning a segment would have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Thinned {
    pub removed_bytes: u64,
    /// The size of the remaining batches that have records.
    pub kept_bytes: u64,
    /// The offset from which the limit has left the records of QoS 0, if it has.
    pub stopped_at: Option<Offset>,
    /// The number of remaining records below `stopped_at`.
    pub kept_records: i64,
}

/// A pass over the batches, which writes the remaining ones if it has an output.
struct Thinning {
    output: Option<Output>,
    expendable: Expendable,
    removed_bytes_max: u64,
    decompressed_bytes_max: usize,
    /// The end of the last segment.
    end: Offset,
    result: Thinned,
}

impl Expendable {
    fn covers(self, record: &RecordView<'_>) -> bool {
        const QOS_MASK: u8 = 0b11 << MQTT_QOS_SHIFT;
        record.attributes & QOS_MASK == 0
            || (self == Self::CopiesOfQos0
                && record.headers.last(QOS_0_HEADER.as_bytes()).is_some())
    }
}

/// Returns `None` unless all segments are sealed and stored here.
fn sources(shared: &SharedPartition, ids: &[SegmentId]) -> Option<Arc<[SourceSegment]>> {
    let source = |id: &SegmentId| SourceSegment::of(&*shared.segment(*id)?);
    ids.iter().map(source).collect()
}

/// See [`crate::Partition::measure_thinning`].
pub(crate) async fn measure_thinning(
    shared: &SharedPartition,
    tools: &Tools,
    segment: SegmentId,
    expendable: Expendable,
    removed_bytes_max: u64,
) -> Result<Option<Thinned>, CompactError> {
    let Some(group) = sources(shared, &[segment]) else {
        return Ok(None);
    };
    let done = Thinning::run(shared, tools, group, expendable, removed_bytes_max, None).await?;
    Ok(Some(done.result))
}

/// See [`crate::Partition::thin`].
pub(crate) async fn thin(
    shared: &SharedPartition,
    tools: &Tools,
    old: &[SegmentId],
    id: SegmentId,
    expendable: Expendable,
    removed_bytes_max: u64,
) -> Result<Option<Replacement>, CompactError> {
    let group = sources(shared, old).unwrap_or_default();
    let (Some(first), Some(last)) = (group.first(), group.last()) else {
        return Ok(None);
    };
    // The segment's own batches do not show the producers and QoS 2 sessions of earlier segments.
    let Some(state) = state_after(shared, tools, Some(last)).await? else {
        return Ok(None);
    };

    let spec = SegmentSpec {
        id,
        base: first.spec.base,
        compacted_from: Some(first.first_epoch()),
        ..last.spec
    };
    let output = super::create_output(shared, tools, spec, first.created_wall_ms).await?;

    let done = Thinning::run(
        shared,
        tools,
        group.clone(),
        expendable,
        removed_bytes_max,
        Some(output),
    )
    .await?;

    let output = done.output.expect("a pass returns its output");
    let finished = finish(shared, tools, &group, output, Some(state));
    finished.await.map(Some)
}

// === impl Thinning ===

impl Thinning {
    /// Passes over all batches of `group`. An error deletes the partial output.
    async fn run(
        shared: &SharedPartition,
        tools: &Tools,
        group: Arc<[SourceSegment]>,
        expendable: Expendable,
        removed_bytes_max: u64,
        output: Option<Output>,
    ) -> Result<Self, CompactError> {
        let mut pass = Self {
            output,
            expendable,
            removed_bytes_max,
            decompressed_bytes_max: tools.options.decompressed_bytes_max,
            end: group.last().map_or(Offset::ZERO, |last| last.end),
            result: Thinned::default(),
        };
        let mut walk = Walk::new(tools.env.fs.clone(), group);
        let mut step = Step::More;
        while step == Step::More {
            let work = move || {
                let mut budget = STEP_BYTES;
                let stepped = walk.step(&mut budget, |header, batch| pass.visit(header, batch));
                if stepped.is_err()
                    && let Some(output) = pass.output.take()
                {
                    output.abandon();
                }
                Ok((walk, pass, stepped?))
            };
            (walk, pass, step) = run(shared, tools, work).await?;
        }
        Ok(pass)
    }

    fn visit(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<Visit, CompactError> {
        let filtered = self.filter(header, batch)?;
        let batch = match &filtered {
            FilteredBatch::Nothing => return Ok(Visit::Next),
            FilteredBatch::Same => batch,
            FilteredBatch::Changed(changed) => changed,
        };
        let header = BatchHeader::parse(batch)?;
        if header.record_count > 0 {
            self.result.kept_bytes += batch.len() as u64;
        }
        if self.result.stopped_at.is_none() {
            self.result.kept_records += i64::from(header.record_count);
        }
        if let Some(output) = &mut self.output {
            output.push(&header, batch)?;
        }
        Ok(Visit::Next)
    }

    fn filter(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Result<FilteredBatch, CompactError> {
        if !header.attributes.is_mqtt() || self.result.stopped_at.is_some() {
            return Ok(FilteredBatch::Same);
        }

        let mut kept = RetainedBatch::new(header, None, 0);
        let mut has_qos_0 = false;
        for record in records(batch, self.decompressed_bytes_max)?.iter() {
            match record? {
                record if self.expendable.covers(&record) => has_qos_0 = true,
                record => kept.push(&record),
            }
        }

        // The last batch stays even without records, because it marks the segment's end.
        let is_dropped = kept.is_empty() && header.next_offset() < self.end;
        if !has_qos_0 && !is_dropped {
            return Ok(FilteredBatch::Same);
        }

        let (filtered, left_bytes) = if is_dropped {
            (FilteredBatch::Nothing, 0)
        } else {
            let changed = kept.finish()?;
            let bytes = changed.len();
            (FilteredBatch::Changed(changed), bytes)
        };

        if has_qos_0 {
            let removed = self.result.removed_bytes + batch.len().saturating_sub(left_bytes) as u64;
            if removed > self.removed_bytes_max {
                self.result.stopped_at = Some(header.base_offset);
                return Ok(FilteredBatch::Same);
            }
            self.result.removed_bytes = removed;
        }

        Ok(filtered)
    }
}
