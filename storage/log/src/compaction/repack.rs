//! Repacking rewrites a sealed segment with its small MQTT batches merged and compressed.

use std::sync::Arc;

use mainstem_record::{BatchHeader, RepackOptions, Repacker, SegmentId};

use super::{
    CompactError, Replacement, STEP_BYTES, create_output, finish,
    output::Output,
    run, state_after,
    throttle::Throttle,
    walk::{SourceSegment, Step, Visit, Walk},
};
use crate::partition::{Tools, shared::SharedPartition, spec::SegmentSpec};

/// A repack continues only while saving at least one byte in this many. So a segment written by
/// Kafka producers is abandoned after the first step.
const SAVED_PART: u64 = 8;

/// A segment that is being repacked.
struct Repack {
    walk: Walk,
    repacker: Repacker,
    output: Output,
    /// The bytes read so far.
    read: u64,
    written: u64,
}

/// See [`crate::Partition::repack`].
pub(crate) async fn repack(
    shared: &SharedPartition,
    tools: &Tools,
    old: SegmentId,
    id: SegmentId,
    options: RepackOptions,
    io_bytes_per_second: Option<u64>,
) -> Result<Option<Replacement>, CompactError> {
    let Some(source) = shared
        .segment(old)
        .and_then(|segment| SourceSegment::of(&segment))
    else {
        return Ok(None);
    };
    // The segment's own batches do not show the producers and QoS 2 sessions of earlier segments.
    let Some(state) = state_after(shared, tools, Some(&source)).await? else {
        return Ok(None);
    };

    let spec = SegmentSpec {
        id,
        compacted_from: Some(source.first_epoch()),
        ..source.spec
    };
    let output = create_output(shared, tools, spec, source.created_wall_ms).await?;
    let group: Arc<[SourceSegment]> = Arc::new([source]);
    let mut repack = Repack {
        output,
        walk: Walk::new(tools.env.fs.clone(), group.clone()),
        repacker: Repacker::new(options),
        read: 0,
        written: 0,
    };

    let mut throttle = Throttle::new(io_bytes_per_second);
    let mut step = Step::More;
    while step == Step::More {
        let before = repack.read + repack.written;
        let Some(stepped) = run(shared, tools, move || repack.step()).await? else {
            return Ok(None);
        };
        (repack, step) = stepped;
        let moved = repack.read + repack.written - before;
        throttle.wait(tools, moved).await;
    }

    let finished = finish(shared, tools, &group, repack.output, Some(state));
    finished.await.map(Some)
}

impl Repack {
    /// Runs one step. Returns `None` if the repack saves too little. `None` and an error both
    /// delete the output.
    fn step(mut self) -> Result<Option<(Self, Step)>, CompactError> {
        match self.try_step() {
            Ok(step) if self.written <= self.read - self.read / SAVED_PART => {
                Ok(Some((self, step)))
            }
            ended => {
                self.output.abandon();
                ended.map(|_| None)
            }
        }
    }

    fn try_step(&mut self) -> Result<Step, CompactError> {
        let mut budget = STEP_BYTES;
        let mut emit = |batch: &[u8]| -> Result<(), CompactError> {
            self.written += batch.len() as u64;
            self.output.push(&BatchHeader::parse(batch)?, batch)
        };
        let step = self.walk.step(&mut budget, |header, batch| {
            self.read += batch.len() as u64;
            self.repacker.push(header, batch, &mut emit)?;
            Ok(Visit::Next)
        })?;
        if step != Step::More {
            self.repacker.flush(&mut emit)?;
        }
        Ok(step)
    }
}
