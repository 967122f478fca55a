//! Brings a partition's local log in line with the chain in the metadata.
//!
//! The log seals its segment wherever the metadata says that the segment ended, whichever node
//! decided the seal, and opens the following segments (R33). Compacted segments are installed in
//! place of their sources.

use mainstem_log::{Commit, PartitionError, Role, SegmentInfo, SegmentSpec};
use mainstem_metadata::{Image, PartitionRecord, SegmentCopy, SegmentRecord};
use mainstem_record::{Offset, SegmentId, UNCLEAN_GAP};

use super::{
    Host, Hosted,
    reconcile::NotReconciled,
    replaced::{Replaced, replaced},
    spec,
};
use crate::machine::{is_live, replica::AtSeal};

/// The end of the segment that the log was writing.
#[derive(Clone, Copy)]
struct SegmentEnd {
    end: Offset,
    /// The segment's end in the chain. The value is above `end` if a compacted segment that ends
    /// later has replaced the segment.
    chain_end: Offset,
    /// True if `end` is the sealed end, and false if `end` is a guess.
    is_known: bool,
    lossy: bool,
    /// The segment's digest, if the metadata has one.
    digest: Option<[u8; 16]>,
}

// === impl Host ===

impl Host {
    /// Advances the log until its last segment is the last segment of the chain.
    pub(super) async fn follow_chain(
        &self,
        hosted: &Hosted,
        image: &Image,
        record: &PartitionRecord,
    ) -> Result<(), NotReconciled> {
        loop {
            let Some(last) = hosted.log().last_segment() else {
                return Ok(());
            };
            let is_last = record
                .segments
                .last()
                .is_some_and(|open| open.id == last.id);
            if is_last {
                return Ok(());
            }

            // Epochs increase strictly along a chain. If the segment was compacted before this node
            // learned of its end, the segments that were merged with it are skipped too.
            let merged = merged(record, &last);
            let passed = merged.map_or(last.epoch, |merged| merged.epoch);
            let Some(next) = record
                .segments
                .iter()
                .find(|segment| segment.epoch > passed)
            else {
                // The log is ahead of this image.
                return Ok(());
            };

            let sealed = record
                .segments
                .iter()
                .rfind(|sealed| sealed.id == last.id)
                .or(merged);
            let ended = segment_end(hosted, record, &last, sealed, next);
            self.step(hosted, image, &last, sealed, ended, next).await?;
        }
    }

    /// Installs compacted segments in place of their sources, oldest first, so that no record
    /// reappears that a later record has deleted. A compacted segment that is missing locally is
    /// copied like any missing segment, and is read remotely until then. While no holder of the
    /// compacted segment answers, this node keeps the sources.
    pub(super) async fn follow_compaction(
        &self,
        hosted: &Hosted,
        image: &Image,
        record: &PartitionRecord,
    ) {
        if record.segments.iter().all(|s| s.compaction.is_none()) {
            return;
        }

        let id = hosted.id();
        let log = hosted.log();
        let me = self.me();
        let chain = log.segments();
        for new in record.segments.iter().filter(|s| s.compaction.is_some()) {
            let is_newest = |new| {
                let now = self.image();
                now.partition(id)
                    .is_some_and(|now| now.segments.iter().any(|s| s.id == new))
            };
            let old = match replaced(&chain, new.id, new.base, new.end, is_newest) {
                Replaced::Nothing => continue,
                Replaced::Outdated => return,
                Replaced::Segments(old) => old,
            };

            let mut others = new.complete.iter().map(|copy| copy.member());
            let has_remote_replica =
                others.any(|holder| holder.broker != me.broker && is_live(image, holder));
            let spec = spec::segment_spec(new, !has_remote_replica);
            match log.replace_segments(&old, spec).await {
                Ok(held) => {
                    tracing::debug!(
                        partition = %self.partition_name(id), segment = %new.id, held,
                        "installed compacted segment"
                    );
                    if held {
                        hosted.state.lock().synced.insert(new.id);
                    }
                }
                Err(error) => {
                    let segment = new.id;
                    tracing::debug!(
                        partition = %self.partition_name(id), %segment, %error,
                        "failed to install compacted segment; retrying"
                    );
                    self.retry_reconcile_later(id);
                    return;
                }
            }
        }
    }

    /// Seals `last` in the log, and opens `next` after it.
    async fn step(
        &self,
        hosted: &Hosted,
        image: &Image,
        last: &SegmentInfo,
        sealed: Option<&SegmentRecord>,
        ended: SegmentEnd,
        next: &SegmentRecord,
    ) -> Result<(), NotReconciled> {
        let me = self.me();
        let recruited = self.is_recruited_to(hosted.id(), next.id);
        let holds_next = next.state.is_open() && (spec::is_held(image, next, me) || recruited);
        let mut next_spec = spec::segment_spec(next, holds_next);
        next_spec.end = None;
        let leads_on = next.leader_member() == me && next.state.is_open();

        let held = if last.end.is_none() && last.held {
            if !leads_on {
                hosted.set_led(None);
            }
            self.end_segment(hosted, last, ended, leads_on).await?
        } else {
            last.held
        };
        let held = held && ended.is_known && ended.end == ended.chain_end;
        let sealed_spec = SegmentSpec {
            id: last.id,
            base: last.base,
            epoch: last.epoch,
            end: Some(ended.chain_end),
            compacted_from: last.compacted_from,
            held,
        };

        let counts_alone = hosted.state.lock().role == Role::Leader(Commit::Own);
        if counts_alone && spec::commit_of(next) == Commit::External {
            // Queued appends are written as soon as the next segment exists, before its state
            // machine has started. The log must not commit these appends by itself, as it did for
            // the single-replica segment.
            match self.set_role(hosted, Role::Leader(Commit::External)).await {
                // The partition is led again once the producer state is available.
                Err(PartitionError::NoProducerState) => self.set_role(hosted, Role::Fenced).await?,
                set => set?,
            }
        }
        let leads_others = hosted.state.lock().role == Role::Leader(Commit::External);
        if !held && leads_others {
            // This node skipped images in which other brokers led, and the local producer state
            // lacks the records that they accepted.
            self.set_role(hosted, Role::Fenced).await?;
        }

        if last.end.is_some() {
            hosted.log().seal_commit(next_spec).await?;
        } else {
            hosted.log().advance(sealed_spec, next_spec).await?;
        }

        {
            let mut state = hosted.state.lock();
            (state.replica, state.attached) = (None, false);
            (state.frozen, state.seal_timed_out, state.frozen_for_digest) = (None, None, None);
        }
        if held && sealed.is_some_and(|sealed| sealed.id == last.id) {
            // The segment was synced when it was frozen (R32). The copy is reported to the metadata
            // once the chain is reconciled.
            hosted.state.lock().synced.insert(last.id);
        }

        tracing::debug!(
            partition = %self.partition_name(hosted.id()),
            segment = %last.id,
            end = ended.end.0,
            held,
            next = %next.id,
            "segment sealed"
        );
        Ok(())
    }

    /// Ends the log's active segment at the sealed end, truncating if needed. Returns whether the
    /// local copy is complete.
    async fn end_segment(
        &self,
        hosted: &Hosted,
        last: &SegmentInfo,
        ended: SegmentEnd,
        leads_on: bool,
    ) -> Result<bool, NotReconciled> {
        let log = hosted.log();
        let what = {
            let mut state = hosted.state.lock();
            let attached = state.attached;
            let ends = hosted.ends();
            let now = self.inner.env.now();
            let replica = state
                .replica
                .as_mut()
                .filter(|replica| replica.segment().id == last.id);
            let learned = replica.map(|replica| {
                if attached {
                    // Any records that this call exposes are below the end, or the segment could
                    // not have been sealed there.
                    let _ = replica.wrote(ends, now);
                }
                replica.learn_seal(ended.end, ended.lossy)
            });
            state.attached = false;
            learned.map(|(what, _)| what)
        };

        // Without a state machine (R6), the log's end alone decides.
        let what = what.unwrap_or_else(|| at_seal(log.ends().log_end, ended.end));
        if !(leads_on && what == AtSeal::Exact) {
            // Fencing fails the waiting appends with an unknown outcome.
            self.set_role(hosted, Role::Fenced).await?;
        }

        // An append that was in flight may have made the log longer than the state machine knows,
        // so only the frozen log shows whether truncation is needed (R33).
        let mut info = log.seal_begin().await?;
        if info.end > ended.end {
            self.set_role(hosted, Role::Fenced).await?;
            log.cut(ended.end).await.inspect_err(|error| {
                if let PartitionError::CannotCut { end } = error {
                    tracing::error!(
                        partition = %self.partition_name(hosted.id()),
                        segment = %last.id,
                        end = end.0,
                        "failed to truncate the log to the sealed end offset; dropping the local \
                         segment replica"
                    );
                }
            })?;
            info = log.seal_begin().await?;
        }

        let is_whole = info.end == ended.end;
        let is_same = ended
            .digest
            .is_none_or(|digest| digest == info.digest.to_be_bytes());
        if is_whole && !is_same && info.end > last.base {
            tracing::error!(
                partition = %self.partition_name(hosted.id()), segment = %last.id,
                "local replica does not match the sealed segment's digest; it will not be read \
                 until it is repaired"
            );
        }
        Ok(is_whole && (is_same || info.end == last.base))
    }

    /// Reports the local copies that the metadata does not yet list as complete or as durable.
    pub(super) fn report_copies(&self, hosted: &Hosted, image: &Image, record: &PartitionRecord) {
        let synced: Vec<SegmentId> = hosted.state.lock().synced.iter().copied().collect();
        if synced.is_empty() {
            return;
        }

        let here = hosted.log().segments();
        for id in synced {
            let sealed = record.segments.iter().rfind(|segment| segment.id == id);
            // A copy that was released or found corrupt since is deleted, or about to be.
            let sealed = sealed.filter(|segment| segment.replicas.contains(&self.me().broker));
            match sealed {
                Some(sealed) if here.iter().any(|local| local.id == id && local.held) => {
                    self.report_copy(hosted, image, sealed)
                }
                _ => {
                    hosted.state.lock().synced.remove(&id);
                }
            }
        }
    }

    fn report_copy(&self, hosted: &Hosted, image: &Image, sealed: &SegmentRecord) {
        let me = self.me();
        let known = sealed.complete.iter().find(|copy| copy.member() == me);
        let copy = SegmentCopy::of(image, hosted.id(), sealed, me);
        match known {
            Some(known) if known.durable => {
                hosted.state.lock().synced.remove(&sealed.id);
            }
            Some(_) => self.inner.proposals.mark_durable(copy),
            None => self.inner.proposals.add_complete(copy),
        }
    }

    fn is_recruited_to(&self, id: mainstem_record::PartitionId, segment: SegmentId) -> bool {
        self.inner.recruited.lock().get(&id) == Some(&segment)
    }
}

/// Passes to the log the offset up to which compaction has cleaned the chain.
pub(super) fn report_clean_end(hosted: &Hosted, record: &PartitionRecord) {
    if record
        .segments
        .front()
        .is_none_or(|first| first.compaction.is_none())
    {
        return;
    }

    let log = hosted.log();
    let mut clean_end = Offset::ZERO;
    for (segment, here) in record.segments.iter().zip(log.segments()) {
        if segment.id != here.id {
            break;
        }
        let Some(compaction) = &segment.compaction else {
            break;
        };

        clean_end = compaction.clean_end;
        if Some(clean_end) < segment.end {
            break;
        }
    }
    log.set_clean_end(clean_end);
}

/// Returns the compacted segment that has replaced `last`, if any.
fn merged<'a>(record: &'a PartitionRecord, last: &SegmentInfo) -> Option<&'a SegmentRecord> {
    let mut compacted = record.segments.iter().filter(|s| s.compaction.is_some());
    compacted.find(|new| {
        let epochs = new.first_epoch()..=new.epoch;
        new.id != last.id && epochs.contains(&last.epoch) && new.end > Some(last.base)
    })
}

/// Determines how `last` ended. `sealed` is the record of `last`, or of the compacted segment that
/// replaced it.
fn segment_end(
    hosted: &Hosted,
    record: &PartitionRecord,
    last: &SegmentInfo,
    sealed: Option<&SegmentRecord>,
    next: &SegmentRecord,
) -> SegmentEnd {
    let ends = hosted.log().ends();
    if let Some(merged) = sealed.filter(|sealed| sealed.id != last.id) {
        return end_in(merged, last, ends.log_end);
    }

    let is_tiered = sealed.is_none() && last.base < record.tier_end().min(next.base);
    let is_adjacent = next.epoch == last.epoch.next() && next.base < last.base.plus(UNCLEAN_GAP);
    if is_tiered && !is_adjacent {
        // Other segments may have been opened and dropped since. Local uncommitted records may
        // differ from the records of those segments, even if the log happens to end where `next`
        // begins.
        return SegmentEnd {
            end: ends.committed_end,
            chain_end: next.base,
            is_known: false,
            lossy: true,
            digest: None,
        };
    }

    // No record precedes the base of a restore, so that base was raised when `last` was sealed empty.
    let is_raised = record
        .restored
        .is_some_and(|restored| restored.base == next.base);
    let end = sealed
        .and_then(|sealed| sealed.end)
        .or(is_raised.then_some(last.base))
        .unwrap_or_else(|| end_without_record(hosted, last, next));
    SegmentEnd {
        end,
        chain_end: end,
        is_known: true,
        lossy: sealed.map_or(next.base >= last.base.plus(UNCLEAN_GAP), |segment| {
            segment.lossy
        }),
        digest: sealed.and_then(|sealed| sealed.digest),
    }
}

/// Determines the end of a segment that was compacted into `merged`, possibly together with later
/// segments.
fn end_in(merged: &SegmentRecord, last: &SegmentInfo, log_end: Offset) -> SegmentEnd {
    let chain_end = merged.end.unwrap_or(last.base);
    let mut earlier = merged
        .compaction
        .iter()
        .flat_map(|compaction| &compaction.earlier_epochs);
    let own = earlier.find(|earlier| earlier.epoch == last.epoch);
    let end = match own {
        Some(own) => Some(own.end),
        None if last.epoch == merged.epoch => Some(chain_end),
        // The segment was sealed empty, or ended below the log start. As far as the metadata shows,
        // no local record of the segment belongs to the chain.
        None => None,
    };
    SegmentEnd {
        end: end.unwrap_or(log_end.min(chain_end)),
        chain_end,
        is_known: end.is_some(),
        // The metadata does not record whether the seal was lossy.
        lossy: true,
        digest: None,
    }
}

/// Determines the end of a segment that has no record in the chain, because the segment was sealed
/// empty or has been deleted since.
fn end_without_record(hosted: &Hosted, last: &SegmentInfo, next: &SegmentRecord) -> Offset {
    let is_alone = {
        let state = hosted.state.lock();
        let replica = state
            .replica
            .as_ref()
            .filter(|replica| replica.segment().id == last.id);
        replica.is_some_and(|replica| replica.segment().replicas.len() == 1)
    };
    if is_alone {
        // No other broker has more of the segment, whatever the next segment's base is.
        return hosted.log().ends().log_end.min(next.base);
    }
    // The segment was empty, and a hole follows (R37).
    if next.base.follows_gap_from(last.base) {
        return last.base;
    }
    next.base
}

/// Returns the action that a log ending at `log_end` needs for a seal at `end`.
fn at_seal(log_end: Offset, end: Offset) -> AtSeal {
    match log_end.cmp(&end) {
        std::cmp::Ordering::Less => AtSeal::Short(log_end),
        std::cmp::Ordering::Equal => AtSeal::Exact,
        std::cmp::Ordering::Greater => AtSeal::Cut(end),
    }
}
