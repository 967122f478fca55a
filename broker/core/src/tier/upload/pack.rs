//! Uploads the packs that are due.

use futures_util::{FutureExt, future::join_all};
use mainstem_config::TierUrl;
use mainstem_log::SegmentInfo;
use mainstem_metadata::SegmentRecord;
use mainstem_tier::{Entry, Key, Kind, PackError, PackSegment, verify_pack, write_pack};

use super::{
    DutyError, NextRun, PartitionView, UploadWorker,
    commit::ManifestChange,
    plan::{SEGMENTS_MAX, UntieredSegment, UploadPlan, plan},
};
use crate::partition::maintenance::repack;

/// The longest time after a seal that a segment's upload waits for a repack.
const REPACK_WAIT_MS: i64 = 60_000;

/// The segments of a pack.
type Pack<'a> = Vec<&'a SegmentRecord>;

/// Returns an upper bound for the time at which a segment was sealed: the creation time of the next
/// local segment.
fn sealed_ms(later: &[SegmentInfo]) -> Option<i64> {
    let next = later.iter().find(|segment| segment.held);
    next.map(|segment| segment.created_wall_ms)
}

impl UploadWorker {
    /// Uploads and verifies the packs that are due, and adds all of them in one commit.
    pub(super) async fn upload(&mut self, view: &PartitionView) -> Result<NextRun, DutyError> {
        if let Err(next) = self.choose(view) {
            return next;
        }

        let tier = self.tier.clone();
        let _turn = tier.uploads.packs.acquire().await;
        // More segments may have been sealed during the wait.
        tier.store()?;
        let view = self.view()?;
        let catalog = self.catalog_of(&view)?;
        let mut packs = match self.choose(&view) {
            Ok(packs) => packs,
            Err(next) => return next,
        };

        // A backlog takes only the permits that no other partition waits for.
        let spare = (1..packs.len()).map_while(|_| tier.uploads.packs.try_acquire().ok());
        let spare: Vec<_> = spare.collect();
        packs.truncate(1 + spare.len());
        self.check_room(&packs.concat())?;

        let (entries, failure) = self.put_packs(&view, catalog.seq + 1, &packs).await;
        if let Some(last) = entries.last().copied() {
            let segments = entries.len();
            let epoch = last.epoch;
            self.local
                .note_verified(&entries, self.tiering.node.env.now());
            self.commit(&catalog, ManifestChange::Append { entries, epoch })
                .await?;
            tracing::info!(
                partition = %self.tiering.node.partition_name(self.id),
                segments,
                tier_end = %last.end,
                "segments uploaded"
            );
        }

        failure.map_or(Ok(NextRun::Now), Err)
    }

    /// Uploads and verifies packs concurrently. Returns the entries of the packs before the first
    /// failure, and that failure.
    async fn put_packs(
        &mut self,
        view: &PartitionView,
        seq: u64,
        packs: &[Pack<'_>],
    ) -> (Vec<Entry>, Option<DutyError>) {
        let mut keys = Vec::new();
        let mut puts = Vec::new();
        for pack in packs {
            let key = Key::random(&self.tiering.node.env, self.id, seq, Kind::Pack);
            keys.push(key);
            puts.push(self.put_pack(view, key, pack).boxed());
        }
        let results = join_all(puts).await;

        let mut entries = Vec::new();
        for (place, result) in results.into_iter().enumerate() {
            match result {
                Ok(verified) => entries.extend(verified),
                Err(failure) => {
                    // No manifest will name the failed pack or the later ones.
                    let unused = keys.split_off(place);
                    self.deletions.extend(self.tiering.node.env.now(), unused);
                    self.sweep_soon();
                    return (entries, Some(failure));
                }
            }
        }
        (entries, None)
    }

    /// Returns the packs that are due. If there are none, the error holds the result of this turn.
    fn choose<'a>(
        &self,
        view: &'a PartitionView,
    ) -> Result<Vec<Pack<'a>>, Result<NextRun, DutyError>> {
        if !view.topic.is_tiered() || view.config.remote_log_copy_disable {
            return Err(Ok(NextRun::Round));
        }

        let mut untiered = self.past_copy_lag(view);
        let Some(first) = untiered.first().copied() else {
            return Err(Ok(NextRun::Round));
        };

        let waiting = self.waiting(view, &untiered);
        match plan(&waiting, self.tiering.node.config.tier.pack_bytes) {
            UploadPlan::Packs(counts) => {
                let packs = counts
                    .into_iter()
                    .map(|count| untiered.drain(..count).collect());
                Ok(packs.collect())
            }
            UploadPlan::Wait => Err(Ok(NextRun::Round)),
            UploadPlan::Blocked if first.complete.is_empty() => {
                Err(Err(DutyError::SegmentLost(first.base)))
            }
            // Repair copies a missing segment to the leader.
            UploadPlan::Blocked => Err(Ok(NextRun::Soon)),
        }
    }

    /// Returns the oldest untiered segments that the topic's copy lag does not hold back. It holds
    /// back no segment that local retention wants to drop.
    fn past_copy_lag<'a>(&self, view: &'a PartitionView) -> Vec<&'a SegmentRecord> {
        let local = view.partition.segments();
        let unwanted = self.last_unwanted(view).map(|span| span.base);
        let now_ms = self.tiering.node.env.wall_ms();

        let has_passed = |segment: &&SegmentRecord| {
            let later = &local[local.partition_point(|info| info.base <= segment.base)..];
            let age_ms = sealed_ms(later).map_or(0, |sealed_ms| now_ms.abs_diff(sealed_ms));
            let newer_bytes = later.iter().map(|info| info.bytes).sum();
            Some(segment.base) <= unwanted || view.config.has_copy_lag_passed(age_ms, newer_bytes)
        };
        let untiered = view.record.untiered().take(SEGMENTS_MAX);
        untiered.take_while(has_passed).collect()
    }

    fn waiting(&self, view: &PartitionView, untiered: &[&SegmentRecord]) -> Vec<UntieredSegment> {
        let local = view.partition.segments();
        let stable_end = view.partition.ends().stable_end;
        let mut damages = self.tiering.node.log.damages();
        damages.retain(|damage| damage.partition == self.id);

        let unwanted = self.last_unwanted(view).map(|span| span.base);
        let wait_ms = self.tiering.node.config.tier.pack_wait_ms;
        let now_ms = self.tiering.node.env.wall_ms();
        let overdue_ms = now_ms.saturating_sub_unsigned(wait_ms);
        // After the clock was set back, the age of a segment is unknown.
        let is_overdue = |sealed_ms| sealed_ms <= overdue_ms || sealed_ms > now_ms;
        let is_repacked = repack::compression(&view.config).is_some();
        let released = self.handle.state.lock().released;

        let waiting = untiered.iter().map(|segment| {
            let place = local.partition_point(|info| info.base <= segment.base);
            let (until, later) = local.split_at(place);
            let here = until
                .last()
                .filter(|info| info.id == segment.id && info.held);
            let end = here.and_then(|info| info.end);

            // The log may not have opened the next segment yet.
            let age_ms = sealed_ms(later).map_or(0, |sealed_ms| now_ms.saturating_sub(sealed_ms));
            let awaits_repack = is_repacked
                && (0..REPACK_WAIT_MS).contains(&age_ms)
                && Some(segment.base) > released
                && self.tier.uploads.repacks.request(&view.record, segment);

            UntieredSegment {
                bytes: segment.bytes,
                is_ready: !awaits_repack && end.is_some_and(|end| end <= stable_end),
                is_damaged: damages.iter().any(|damage| damage.segment == segment.id),
                is_urgent: Some(segment.base) <= unwanted
                    || Some(segment.base) < self.sweep.rewound_from()
                    || sealed_ms(later).is_none_or(is_overdue),
            }
        });
        waiting.collect()
    }

    /// Checks that the disk has room for a pack. The default store shares the log's disk, and must
    /// leave the metadata's reserve free.
    fn check_room(&self, segments: &[&SegmentRecord]) -> Result<(), DutyError> {
        let config = &self.tiering.node.config;
        if config.tier.url != TierUrl::Default {
            return Ok(());
        }
        let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        let needed = bytes.saturating_add(config.storage.low_space_bytes);
        match self.tiering.node.env.fs.space(&config.data_dir) {
            Ok(space) if space.available < needed => Err(DutyError::NoSpace { bytes }),
            _ => Ok(()),
        }
    }

    async fn put_pack(
        &self,
        view: &PartitionView,
        key: Key,
        segments: &[&SegmentRecord],
    ) -> Result<Vec<Entry>, DutyError> {
        let env = &self.tiering.node.env;
        let store = &*self.store;
        let partition = &view.partition;
        let mut parts = Vec::with_capacity(segments.len());
        for segment in segments {
            self.tiering
                .node
                .log
                .settle_dictionary(partition, segment.id)
                .await;
            parts.push(PackSegment {
                id: segment.id,
                digest: segment.digest.map(u128::from_be_bytes),
                stored_ms: segment.stored_ms,
            });
        }

        let tier = self.tier.clone();
        let pace = move |bytes: u64| {
            let tier = tier.clone();
            let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
            async move { tier.uploads.throttle.take(bytes).await }
        };

        let written = write_pack(env, store, key, partition, &parts, pace).await;
        let entries = written.map_err(|error| match error {
            PackError::Store(error) => error.into(),
            local => DutyError::Pack(local),
        })?;
        verify_pack(env, store, &entries).await?;
        Ok(entries)
    }
}
