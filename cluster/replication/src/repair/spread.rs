//! Has other replicas copy a compacted segment before the segment is proposed to the metadata.
//!
//! Compaction removes the old segments from all replicas, so it must leave at least
//! [`copies_needed`] copies of the remaining records. The replicas that have the new segment in
//! time are listed in the proposal. The others copy the segment afterwards, like any missing
//! segment.

use std::{collections::BTreeSet, time::Duration};

use mainstem_log::Replacement;
use mainstem_metadata::{Image, SegmentRecord};
use mainstem_peers::CallError;
use mainstem_record::{Member, PartitionId, SegmentId};
use tokio::sync::mpsc;

use super::{Repair, RepairHost, RepairInner, ask::AskError};
use crate::{
    machine::is_live,
    wire::{Asked, Compacted, CopyAnswer, CopyQuestion},
};

/// The time that the other replicas may take to copy one segment.
const LIMIT: Duration = Duration::from_secs(600);
/// The wait for the remaining replicas once enough have the segment. A slower replica continues its
/// copy after the metadata has listed the segment. The wait is short because it delays the next
/// partition's compaction.
const SLOWER: Duration = Duration::from_secs(10);
/// The time for which a replica that does not answer is still asked.
const PATIENCE: Duration = Duration::from_secs(20);
/// The number of rejections after which a replica is no longer asked.
const REJECTIONS_MAX: usize = 3;
/// The timeout of one request.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The first pause between two requests. The pause doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The error for a compacted segment that too few replicas hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not enough replicas of the compacted segment: have {have}, need {need}")]
pub struct TooFewCopies {
    /// The number of replicas that have the segment, including the compactor.
    pub have: usize,
    /// The required number of replicas.
    pub need: usize,
}

impl<H: RepairHost> Repair<H> {
    /// Returns the number of a partition's oldest segments that this node can compact at present.
    /// Each such segment is sealed, is complete locally and matches the metadata, and enough live
    /// replicas hold all of these segments.
    pub(crate) fn compactable(&self, id: PartitionId) -> usize {
        let host = &self.inner.host;
        let image = host.image();
        let me = host.me();
        let (Some(record), Some(log)) = (image.partition(id), host.log(id)) else {
            return 0;
        };
        let open = record.active();
        let mut holders: Option<Vec<Member>> = None;
        let segments = log.segments();
        let both = record.segments.iter().zip(&segments);
        both.take_while(|(sealed, here)| {
            let is_whole = sealed.id == here.id && here.held && here.end.is_some();
            let holders = holders.get_or_insert_with(|| live_holders(&image, sealed));
            holders.retain(|member| is_complete(sealed, *member));
            let need = copies_needed(open, sealed);
            is_whole && holders.contains(&me) && holders.len() >= need
        })
        .count()
    }

    /// Returns the sealed segments that can each be replaced individually at present. Such a
    /// segment is complete locally, on enough live replicas, and on each of its in-sync replicas,
    /// which may be about to report its copy.
    pub(crate) fn replaceable(&self, id: PartitionId) -> BTreeSet<SegmentId> {
        let host = &self.inner.host;
        let image = host.image();
        let me = host.me();
        let (Some(record), Some(log)) = (image.partition(id), host.log(id)) else {
            return BTreeSet::new();
        };

        let whole: BTreeSet<SegmentId> = log
            .segments()
            .into_iter()
            .filter(|local| local.held && local.end.is_some())
            .map(|local| local.id)
            .collect();

        let open = record.active();
        let replaceable = record.segments.iter().filter(|sealed| {
            let holders = live_holders(&image, sealed);
            let mut in_sync = open
                .into_iter()
                .flat_map(|segment| image.current(&segment.isr));
            whole.contains(&sealed.id)
                && holders.contains(&me)
                && holders.len() >= copies_needed(open, sealed)
                && in_sync.all(|member| {
                    holders.contains(&member) || !sealed.replicas.contains(&member.broker)
                })
        });
        replaceable.map(|sealed| sealed.id).collect()
    }

    /// Has `new` copied from this node by the other replicas that hold all the replaced segments.
    /// Waits for enough replicas, and briefly for the rest. Returns the members that have the
    /// segment, including this node.
    ///
    /// # Errors
    /// After [`TooFewCopies`], the caller must not propose the segment, and must withdraw it
    /// ([`Repair::take_back`]).
    pub(crate) async fn spread(
        &self,
        id: PartitionId,
        new: &Replacement,
    ) -> Result<Vec<Member>, TooFewCopies> {
        let inner = &self.inner;
        let image = inner.host.image();
        let me = inner.host.me();
        let none = TooFewCopies { have: 0, need: 1 };
        let record = image.partition(id).ok_or(none)?;
        let mut old = record.segments.iter().filter(|s| new.old.contains(&s.id));
        let last = old.next_back().ok_or(none)?;

        let mut others = live_holders(&image, last);
        others.retain(|member| *member != me);
        for sealed in old {
            others.retain(|member| is_complete(sealed, *member));
        }
        let need = copies_needed(record.active(), last);

        let spec = new.new;
        let question = CopyQuestion {
            partition: id,
            segment: spec.id,
            asked: Asked::Stage(Compacted {
                by: me,
                image: image.version,
                base: spec.base,
                end: spec.end.unwrap_or(spec.base),
                first_epoch: spec.compacted_from.unwrap_or(spec.epoch),
                epoch: spec.epoch,
                digest: new.digest,
            }),
        };

        let (tell, mut told) = mpsc::channel(others.len().max(1));
        for member in others {
            let inner = inner.clone();
            let old = new.old.clone();
            let tell = tell.clone();
            self.spawn("spread segment", async move {
                tokio::select! {
                    biased;
                    () = tell.closed() => {}
                    there = ask_until_there(&inner, member, &old, question) => {
                        if let Some(there) = there {
                            // The channel always has room, so the send fails only if the receiver
                            // is gone.
                            let _ = tell.send(there).await;
                        }
                    }
                }
            });
        }
        drop(tell);

        let mut have = vec![me];
        loop {
            let next = told.recv();
            let there = if have.len() < need {
                next.await
            } else {
                inner.env.timeout(SLOWER, next).await.ok().flatten()
            };
            match there {
                Some(there) => have.push(there),
                None => break,
            }
        }

        match have.len() {
            few if few < need => Err(TooFewCopies { have: few, need }),
            _ => Ok(have),
        }
    }

    /// Tells the other replicas to discard a compacted segment. A replica that misses the message
    /// finds out later.
    pub(crate) fn take_back(&self, partition: PartitionId, segment: SegmentId) {
        let host = &self.inner.host;
        let image = host.image();
        let me = host.me();
        let question = CopyQuestion {
            partition,
            segment,
            asked: Asked::Forget,
        };

        let record = image.partition(partition);
        let replicas = record.into_iter().flat_map(|record| &record.segments);
        let mut others: Vec<_> = replicas.flat_map(|segment| &segment.replicas).collect();
        others.sort_unstable();
        others.dedup();

        for broker in others
            .into_iter()
            .copied()
            .filter(|broker| *broker != me.broker)
        {
            let inner = self.inner.clone();
            self.spawn("take back", async move {
                let told = inner.asker.ask_within(broker, question, ANSWER_WAIT).await;
                if let Err(error) = told {
                    tracing::debug!(
                        partition = %inner.host.image().partition_name(partition),
                        %segment, %broker, %error,
                        "request to discard a compacted segment on a replica failed"
                    );
                }
            });
        }
    }
}

/// Asks one replica until the replica has the segment, or clearly will not have the segment in
/// time.
async fn ask_until_there<H: RepairHost>(
    inner: &RepairInner<H>,
    member: Member,
    old: &[SegmentId],
    question: CopyQuestion,
) -> Option<Member> {
    let began = inner.env.now();
    let mut heard = began;
    let mut rejections = 0;
    let mut pause = PAUSE_MIN;

    loop {
        let answer = inner.asker.ask_within(member.broker, question, ANSWER_WAIT);
        let why = match answer.await {
            Ok(CopyAnswer::Staged(Some(there))) => return (there == member).then_some(there),
            Ok(CopyAnswer::Staged(None)) => {
                heard = inner.env.now();
                None
            }
            Ok(_) => Some(AskError::Other),
            Err(error) => Some(error),
        };
        if let Some(AskError::Call(CallError::Rejected { .. }) | AskError::Other) = why {
            rejections += 1;
        }

        let now = inner.env.now();
        let is_over = now - began > LIMIT || now - heard > PATIENCE || rejections >= REJECTIONS_MAX;
        if is_over || !still_holds(&inner.host.image(), question.partition, member, old) {
            tracing::info!(
                partition = %inner.host.image().partition_name(question.partition),
                segment = %question.segment,
                %member,
                why = why.as_ref().map(ToString::to_string),
                "failed to replicate compacted segment"
            );
            return None;
        }

        inner.env.sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Returns whether the segments `old` still exist, and the member is live and holds them.
fn still_holds(image: &Image, id: PartitionId, member: Member, old: &[SegmentId]) -> bool {
    let Some(record) = image.partition(id) else {
        return false;
    };
    let there = record.segments.iter().filter(|s| old.contains(&s.id));
    is_live(image, member) && there.filter(|s| is_complete(s, member)).count() == old.len()
}

/// Returns the number of replicas that must have a compacted segment before it replaces other
/// segments. The number is what the metadata requires (R35), and at least two if there are several
/// replicas, whatever `min.insync.replicas` is.
fn copies_needed(open: Option<&SegmentRecord>, sealed: &SegmentRecord) -> usize {
    let replicas = open.map_or(1, |open| open.replicas.len());
    sealed.min_insync_count().max(replicas.min(2))
}

fn is_complete(sealed: &SegmentRecord, member: Member) -> bool {
    sealed.complete.iter().any(|copy| copy.member() == member)
}

/// Returns the live members that have a complete copy of a sealed segment.
fn live_holders(image: &Image, sealed: &SegmentRecord) -> Vec<Member> {
    let complete = sealed.complete.iter().map(|copy| copy.member());
    complete.filter(|member| is_live(image, *member)).collect()
}
