//! Uploading the next pack.

use mainstem_config::TierUrl;
use mainstem_log::SegmentInfo;
use mainstem_metadata::SegmentRecord;
use mainstem_tier::{Entry, Key, Kind, PackError, PackSegment, verify_pack, write_pack};

use super::{
    Failure, Next, View, Worker,
    commit::Change,
    plan::{Plan, SEGMENTS_MAX, Waiting, plan},
};

/// The time at which a segment was sealed, at the latest: when the next one that is held here was created.
fn sealed_ms(later: &[SegmentInfo]) -> Option<i64> {
    let next = later.iter().find(|segment| segment.held);
    next.map(|segment| segment.created_wall_ms)
}

impl Worker {
    /// Uploads, verifies and commits one pack, if one is due.
    pub(super) async fn upload(&mut self, view: &View) -> Result<Next, Failure> {
        if let Err(next) = self.choose(view) {
            return next;
        }
        let tier = self.tier.clone();
        let _turn = tier.uploads.packs.acquire().await;
        // More may have been sealed during the wait.
        tier.store()?;
        let view = self.view()?;
        let catalog = self.catalog_of(&view)?;
        let segments = match self.choose(&view) {
            Ok(segments) => segments,
            Err(next) => return next,
        };
        let Some(epoch) = segments.last().map(|last| last.epoch) else {
            return Ok(Next::Round);
        };
        self.check_room(&segments)?;
        let key = Key::random(&self.core.env, self.id, catalog.seq + 1, Kind::Pack);
        let entries = match self.put_pack(&view, key, &segments).await {
            Ok(entries) => entries,
            Err(failure) => {
                // No manifest will name it.
                self.deletions.extend(self.core.env.now(), [key]);
                self.sweep_soon();
                return Err(failure);
            }
        };
        let change = Change::Append { entries, epoch };
        self.commit(&catalog, change).await?;
        tracing::info!(
            partition = %self.core.partition_name(self.id),
            segments = segments.len(),
            %key,
            "segments uploaded"
        );
        Ok(Next::Now)
    }

    /// The segments of the pack that is due, or else the result of this turn.
    fn choose<'a>(&self, view: &'a View) -> Result<Vec<&'a SegmentRecord>, Result<Next, Failure>> {
        let mut untiered: Vec<_> = view.record.untiered().take(SEGMENTS_MAX).collect();
        let is_enabled = view.topic.is_tiered() && !view.config.remote_log_copy_disable;
        let Some(first) = untiered.first().copied().filter(|_| is_enabled) else {
            return Err(Ok(Next::Round));
        };
        let waiting = self.waiting(view, &untiered);
        match plan(&waiting, self.core.config.tier.pack_bytes) {
            Plan::Pack(count) => {
                untiered.truncate(count);
                Ok(untiered)
            }
            Plan::Wait => Err(Ok(Next::Round)),
            Plan::Blocked if first.complete.is_empty() => Err(Err(Failure::Local(format!(
                "no broker has the segment at offset {}",
                first.base
            )))),
            // Repair copies a missing segment to the leader.
            Plan::Blocked => Err(Ok(Next::Soon)),
        }
    }

    fn waiting(&self, view: &View, untiered: &[&SegmentRecord]) -> Vec<Waiting> {
        let (local, stable_end) = (view.partition.segments(), view.partition.ends().stable_end);
        let mut damages = self.core.log.damages();
        damages.retain(|damage| damage.partition == self.id);
        let unwanted = self.last_unwanted(view).map(|span| span.base);
        let wait_ms = self.core.config.tier.pack_wait_ms;
        let overdue_ms = self.core.env.wall_ms().saturating_sub_unsigned(wait_ms);
        let waiting = untiered.iter().map(|segment| {
            let place = local.partition_point(|it| it.base <= segment.base);
            let (until, later) = local.split_at(place);
            let here = until.last().filter(|it| it.id == segment.id && it.held);
            let end = here.and_then(|it| it.end);
            Waiting {
                bytes: segment.bytes,
                is_ready: end.is_some_and(|end| end <= stable_end),
                is_damaged: damages.iter().any(|it| it.segment == segment.id),
                is_urgent: Some(segment.base) <= unwanted
                    || Some(segment.base) < self.sweep.rewound_from()
                    || sealed_ms(later).is_none_or(|sealed_ms| sealed_ms <= overdue_ms),
            }
        });
        waiting.collect()
    }

    /// The default store shares the disk of the log, and must leave the metadata its reserve.
    fn check_room(&self, segments: &[&SegmentRecord]) -> Result<(), Failure> {
        let config = &self.core.config;
        if config.tier.url != TierUrl::Default {
            return Ok(());
        }
        let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        let needed = bytes.saturating_add(config.storage.low_space_bytes);
        match self.core.env.fs.space(&config.data_dir) {
            Ok(space) if space.available < needed => Err(Failure::Local(format!(
                "the disk of the store has too little space for a pack of {bytes} bytes"
            ))),
            _ => Ok(()),
        }
    }

    async fn put_pack(
        &self,
        view: &View,
        key: Key,
        segments: &[&SegmentRecord],
    ) -> Result<Vec<Entry>, Failure> {
        let (env, store, partition) = (&self.core.env, &*self.store, &view.partition);
        let mut parts = Vec::with_capacity(segments.len());
        for segment in segments {
            self.core.log.settle_dictionary(partition, segment.id).await;
            parts.push(PackSegment {
                id: segment.id,
                digest: segment.digest.map(u128::from_be_bytes),
            });
        }
        let tier = self.tier.clone();
        let pace = move |bytes: u64| {
            let (tier, bytes) = (tier.clone(), usize::try_from(bytes).unwrap_or(usize::MAX));
            async move { tier.uploads.throttle.take(bytes).await }
        };
        let written = write_pack(env, store, key, partition, &parts, pace).await;
        let entries = written.map_err(|error| match error {
            PackError::Store(error) => error.into(),
            local => Failure::Local(local.to_string()),
        })?;
        verify_pack(env, store, &entries).await?;
        Ok(entries)
    }
}
