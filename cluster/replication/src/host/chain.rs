//! Following the chain of a partition: segments that were sealed, by this node's decision or by
//! others', the ones that come after them (R33), and compacted ones that have taken their place.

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

/// How the segment that the log writes has ended.
#[derive(Clone, Copy)]
struct Ended {
    end: Offset,
    /// Where it ends in the chain, until a compacted segment takes its place that ends later.
    chain_end: Offset,
    /// `end` is where it was sealed, not a guess.
    is_known: bool,
    lossy: bool,
    /// Its digest, if metadata knows it.
    digest: Option<[u8; 16]>,
}

// === impl Host ===

impl Host {
    /// Goes on in the log until its last segment is the last one of the chain.
    pub(super) async fn follow_chain(
        &self,
        hosted: &Hosted,
        image: &Image,
        record: &PartitionRecord,
    ) -> Result<(), NotReconciled> {
        loop {
            let Some(last) = hosted.log().segments().pop() else {
                return Ok(());
            };
            let is_last = record
                .segments
                .last()
                .is_some_and(|open| open.id == last.id);
            if is_last {
                return Ok(());
            }
            // Epochs grow strictly along a chain. If the segment was compacted before this node has
            // learned of its end, those that it was compacted with are passed over, too.
            let merged = merged(record, &last);
            let passed = merged.map_or(last.epoch, |merged| merged.epoch);
            let mut later = record.segments.iter();
            let Some(next) = later.find(|segment| segment.epoch > passed) else {
                // The log is ahead of this image.
                return Ok(());
            };
            let sealed = record.segments.iter().find(|sealed| sealed.id == last.id);
            let sealed = sealed.or(merged);
            let ended = how_it_ended(hosted, record, (&last, sealed), next);
            self.step(hosted, image, (&last, sealed, ended), next)
                .await?;
        }
    }

    /// Puts compacted segments into the chain in the place of those that they were made from, oldest
    /// first, so that no record comes back that another one has deleted. What is not here of them is
    /// copied like any segment that is lacking; its readers are served from elsewhere until then.
    /// While nobody who has it answers, this node stays with what it has.
    pub(super) async fn follow_compaction(
        &self,
        hosted: &Hosted,
        image: &Image,
        record: &PartitionRecord,
    ) {
        if record.segments.iter().all(|s| s.compaction.is_none()) {
            return;
        }
        let (id, log, me) = (hosted.id(), hosted.log(), self.me());
        let chain = log.segments();
        for new in record.segments.iter().filter(|s| s.compaction.is_some()) {
            let is_newest = |new| {
                let now = self.image();
                (now.partition(id)).is_some_and(|now| now.segments.iter().any(|s| s.id == new))
            };
            let old = match replaced(&chain, (new.id, new.base, new.end), is_newest) {
                Replaced::Nothing => continue,
                Replaced::Outdated => return,
                Replaced::Segments(old) => old,
            };
            let mut others = new.complete.iter().map(|copy| copy.member());
            let has_remote_replica = others.any(|it| it.broker != me.broker && is_live(image, it));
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
                    self.look_later(id);
                    return;
                }
            }
        }
    }

    /// One step: `last` is sealed, `next` comes after it.
    async fn step(
        &self,
        hosted: &Hosted,
        image: &Image,
        (last, sealed, ended): (&SegmentInfo, Option<&SegmentRecord>, Ended),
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
            // Appends that wait are written as soon as the next segment is there, before its machine has
            // begun: they must not be acknowledged because nobody else held the last one.
            match self.set_role(hosted, Role::Leader(Commit::External)).await {
                // It leads again once it knows what came before.
                Err(PartitionError::NoProducerState) => self.set_role(hosted, Role::Fenced).await?,
                set => set?,
            }
        }
        let leads_others = hosted.state.lock().role == Role::Leader(Commit::External);
        if !held && leads_others {
            // Images were passed over in which others led: what they have taken is not remembered here.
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
            (state.frozen, state.gave_up, state.stands_still) = (None, None, None);
        }
        if held && sealed.is_some_and(|sealed| sealed.id == last.id) {
            // R32: synced when it was frozen. Metadata is told once the chain is in line.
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

    /// Brings the written segment to its end; whether all of it is here then.
    async fn end_segment(
        &self,
        hosted: &Hosted,
        last: &SegmentInfo,
        ended: Ended,
        leads_on: bool,
    ) -> Result<bool, NotReconciled> {
        let log = hosted.log();
        let what = {
            let mut state = hosted.state.lock();
            let attached = state.attached;
            let ends = hosted.ends();
            let now = self.inner.env.now();
            let replica = state.replica.as_mut();
            let replica = replica.filter(|replica| replica.segment().id == last.id);
            let learned = replica.map(|replica| {
                if attached {
                    // What it exposes now is below the end, or it would not have been sealed there.
                    let _ = replica.wrote(ends, now);
                }
                replica.learn_seal(ended.end, ended.lossy)
            });
            state.attached = false;
            learned.map(|(what, _)| what)
        };
        // Without a machine (R6) the log alone tells.
        let what = what.unwrap_or_else(|| at_seal(log.ends().log_end, ended.end));
        if !(leads_on && what == AtSeal::Exact) {
            // What waits learns that its outcome is unknown.
            self.set_role(hosted, Role::Fenced).await?;
        }
        // R33: an append that was in flight may have made the log longer than the machine knows, so
        // only the frozen log can tell whether it must be truncated.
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

    /// Tells metadata of copies that it does not know to be complete, or synced, yet.
    pub(super) fn say_of_copies(&self, hosted: &Hosted, image: &Image, record: &PartitionRecord) {
        let synced: Vec<SegmentId> = hosted.state.lock().synced.iter().copied().collect();
        if synced.is_empty() {
            return;
        }
        let here = hosted.log().segments();
        for id in synced {
            let sealed = record.segments.iter().find(|segment| segment.id == id);
            // A copy that was released or found corrupt since is deleted, or about to be.
            let sealed = sealed.filter(|it| it.replicas.contains(&self.me().broker));
            match sealed.filter(|_| here.iter().any(|it| it.id == id && it.held)) {
                Some(sealed) => self.say_of_copy(hosted, image, sealed),
                None => {
                    hosted.state.lock().synced.remove(&id);
                }
            }
        }
    }

    fn say_of_copy(&self, hosted: &Hosted, image: &Image, sealed: &SegmentRecord) {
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

/// Tells the log up to where its chain consists of segments that compaction has cleaned.
pub(super) fn report_clean_end(hosted: &Hosted, record: &PartitionRecord) {
    if (record.segments.front()).is_none_or(|first| first.compaction.is_none()) {
        return;
    }
    let log = hosted.log();
    let mut clean_end = Offset::ZERO;
    for (segment, here) in record.segments.iter().zip(log.segments()) {
        let Some(compaction) = segment
            .compaction
            .as_ref()
            .filter(|_| segment.id == here.id)
        else {
            break;
        };
        clean_end = compaction.clean_end;
        if Some(clean_end) < segment.end {
            break;
        }
    }
    log.set_clean_end(clean_end);
}

/// The compacted segment that has taken the place of `last`, if one has.
fn merged<'a>(record: &'a PartitionRecord, last: &SegmentInfo) -> Option<&'a SegmentRecord> {
    let mut compacted = record.segments.iter().filter(|s| s.compaction.is_some());
    compacted.find(|new| {
        let epochs = new.first_epoch()..=new.epoch;
        new.id != last.id && epochs.contains(&last.epoch) && new.end > Some(last.base)
    })
}

/// How `last` ended. `sealed` is its record, or that of the compacted segment in its place.
fn how_it_ended(
    hosted: &Hosted,
    record: &PartitionRecord,
    (last, sealed): (&SegmentInfo, Option<&SegmentRecord>),
    next: &SegmentRecord,
) -> Ended {
    let ends = hosted.log().ends();
    if let Some(merged) = sealed.filter(|sealed| sealed.id != last.id) {
        return end_in(merged, last, ends.log_end);
    }
    let is_tiered = sealed.is_none() && last.base < record.tier_end().min(next.base);
    let is_adjacent = next.epoch == last.epoch.next() && next.base < last.base.plus(UNCLEAN_GAP);
    if is_tiered && !is_adjacent {
        // Other segments may have come and gone since. What is not committed here may differ from what
        // they hold, even if the log happens to end where `next` begins.
        return Ended {
            end: ends.committed_end,
            chain_end: next.base,
            is_known: false,
            lossy: true,
            digest: None,
        };
    }
    let end = sealed.and_then(|sealed| sealed.end);
    let end = end.unwrap_or_else(|| end_without_record(hosted, last, next));
    Ended {
        end,
        chain_end: end,
        is_known: true,
        lossy: sealed.map_or(next.base >= last.base.plus(UNCLEAN_GAP), |it| it.lossy),
        digest: sealed.and_then(|sealed| sealed.digest),
    }
}

/// How a segment ended that is in `merged` now, maybe with others that came after it.
fn end_in(merged: &SegmentRecord, last: &SegmentInfo, log_end: Offset) -> Ended {
    let chain_end = merged.end.unwrap_or(last.base);
    let mut earlier = merged.compaction.iter().flat_map(|it| &it.earlier_epochs);
    let own = earlier.find(|earlier| earlier.epoch == last.epoch);
    let end = match own {
        Some(own) => Some(own.end),
        None if last.epoch == merged.epoch => Some(chain_end),
        // It was sealed empty, or ended below the start of the log. What is here of it is none of the
        // chain, as far as can be told.
        None => None,
    };
    Ended {
        end: end.unwrap_or(log_end.min(chain_end)),
        chain_end,
        is_known: end.is_some(),
        // Whether it was is not remembered either.
        lossy: true,
        digest: None,
    }
}

/// Where a segment ended that the chain has no record of: an empty one leaves none, nor does one that
/// was deleted since.
fn end_without_record(hosted: &Hosted, last: &SegmentInfo, next: &SegmentRecord) -> Offset {
    let is_alone = {
        let state = hosted.state.lock();
        let replica = state.replica.as_ref();
        let replica = replica.filter(|replica| replica.segment().id == last.id);
        replica.is_some_and(|replica| replica.segment().replicas.len() == 1)
    };
    if is_alone {
        // Nobody else has more of it, whatever the next one begins with.
        return hosted.log().ends().log_end.min(next.base);
    }
    // R37: empty, and followed by a hole.
    if next.base.follows_gap_from(last.base) {
        return last.base;
    }
    next.base
}

/// What a log that ends at `log_end` has to do for a seal at `end`.
fn at_seal(log_end: Offset, end: Offset) -> AtSeal {
    match log_end.cmp(&end) {
        std::cmp::Ordering::Less => AtSeal::Short(log_end),
        std::cmp::Ordering::Equal => AtSeal::Exact,
        std::cmp::Ordering::Greater => AtSeal::Cut(end),
    }
}
