//! Trimming rewrites the oldest segment without the first batches, which retention discards.

use std::sync::Arc;

use mainstem_record::{Offset, SegmentId};

use super::{
    CompactError, Replacement, STEP_BYTES, create_output, finish, run, state_after,
    walk::{SourceSegment, Step, Visit, Walk},
};
use crate::partition::{Tools, shared::SharedPartition, spec::SegmentSpec};

/// See [`crate::Partition::trim`].
pub(crate) async fn trim(
    shared: &SharedPartition,
    tools: &Tools,
    old: SegmentId,
    id: SegmentId,
    bytes_max: u64,
) -> Result<Option<(Offset, Replacement)>, CompactError> {
    let source = shared
        .segment(old)
        .and_then(|segment| SourceSegment::of(&segment));
    let Some(source) = source.filter(|source| bytes_max < source.bytes) else {
        return Ok(None);
    };

    let group: Arc<[SourceSegment]> = Arc::new([source.clone()]);
    let walk = Walk::new(tools.env.fs.clone(), group.clone());
    let Some((mut walk, start)) = skip(shared, tools, walk, bytes_max).await? else {
        return Ok(None);
    };

    let state = state_after(shared, tools, Some(&source)).await?;
    let spec = SegmentSpec {
        id,
        compacted_from: Some(source.first_epoch()),
        ..source.spec
    };
    let mut output = create_output(shared, tools, spec, source.created_wall_ms).await?;

    let mut step = Step::More;
    while step == Step::More {
        let copy = move || {
            let mut budget = STEP_BYTES;
            let copied = walk.step(&mut budget, |header, batch| {
                output.push(header, batch).map(|()| Visit::Next)
            });
            match copied {
                Ok(step) => Ok((walk, output, step)),
                Err(error) => {
                    output.abandon();
                    Err(error)
                }
            }
        };
        (walk, output, step) = run(shared, tools, copy).await?;
    }

    let replacement = finish(shared, tools, &group, output, state).await?;
    Ok(Some((start, replacement)))
}

/// Skips whole batches of at most `bytes_max` in total, and returns the offset after the last one.
/// Returns `None` if the first batch alone is larger.
async fn skip(
    shared: &SharedPartition,
    tools: &Tools,
    mut walk: Walk,
    bytes_max: u64,
) -> Result<Option<(Walk, Offset)>, CompactError> {
    let mut left = bytes_max;
    let mut end = None;
    let mut step = Step::More;
    while step == Step::More {
        let work = move || {
            let mut budget = STEP_BYTES;
            let step = walk.step(&mut budget, |header, batch| {
                let Some(rest) = left.checked_sub(batch.len() as u64) else {
                    return Ok(Visit::Stop);
                };
                (left, end) = (rest, Some(header.next_offset()));
                Ok(Visit::Next)
            })?;
            Ok((walk, left, end, step))
        };
        (walk, left, end, step) = run(shared, tools, work).await?;
    }
    Ok(end.map(|end| (walk, end)))
}
