//! Local retention: drops the local copies of segments that the store has.

use std::{collections::BTreeMap, time::Duration};

use mainstem_metadata::{ApplyError, Command, ProposeError, SegmentRecord};
use mainstem_record::Offset;
use mainstem_tier::{Entry, Flaw, Key, Manifest, ObjectError, verify_pack};

use crate::{
    partition::maintenance::spans::{self, Limits, Span},
    tier::upload::{
        Catalog, DutyError, NextRun, PartitionView, SEGMENTS_MAX, UploadWorker, is_on_a_broker,
        round,
    },
};

/// The interval at which a growing partition's size is compared with `local.retention.bytes`.
const GROWTH_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The time for which a verified pack counts as intact while the pack's segments are about to be
/// dropped.
const VERIFIED_FOR: Duration = Duration::from_secs(60);
/// The size limit of one drop, so that verifying the segments does not delay uploads for long. The
/// segment that reaches the limit is the drop's last.
const DROP_BYTES: u64 = 256 << 20;

/// A worker's state for local retention.
#[derive(Default)]
pub(in crate::tier) struct LocalState {
    /// The log end at the last turn.
    log_end: Option<Offset>,
    /// The earliest time of the next seal. Records with old timestamps are past
    /// `local.retention.ms` at once, so local retention seals only one segment a round.
    seal_not_before: Duration,
    /// The time at which each segment was verified in the store, by pack and position. A turn with
    /// nothing to drop clears the map.
    verified: BTreeMap<(Key, u64), Duration>,
}

impl LocalState {
    pub(in crate::tier) fn note_verified(&mut self, entries: &[Entry], now: Duration) {
        let places = entries
            .iter()
            .map(|entry| ((entry.pack, entry.position), now));
        self.verified.extend(places);
    }
}

impl UploadWorker {
    /// Returns the newest segment that should leave the disk, whether or not the store has that
    /// segment. All earlier segments should leave too.
    pub(in crate::tier) fn last_unwanted(&self, view: &PartitionView) -> Option<Span> {
        let spans = spans::of_chain(&view.record, view.partition.segments());
        let local = view.config.local_retention();
        let limits = Limits {
            ms: local.ms,
            bytes: local.bytes,
            start: view.record.log_start,
        };
        let expired = spans::expired(&spans, limits, &self.tiering.node.env.deletion_timeline());
        let through = self.handle.state.lock().released;
        let released = spans.partition_point(|span| Some(span.base) <= through);
        spans.get(expired.max(released).checked_sub(1)?).copied()
    }

    /// Drops the unwanted segments that the store has, and seals an unwanted active one.
    pub(in crate::tier) async fn apply_local_retention(
        &mut self,
        view: &PartitionView,
        catalog: &Catalog,
    ) -> Result<NextRun, DutyError> {
        let log_end = Some(view.partition.ends().log_end);
        let has_grown = std::mem::replace(&mut self.local.log_end, log_end) != log_end;
        let is_bounded = view.config.local_retention().bytes >= 0;
        let idle = if has_grown && is_bounded && view.record.segments.len() > 1 {
            NextRun::After(GROWTH_CHECK_INTERVAL)
        } else {
            NextRun::Round
        };

        let now = self.tiering.node.env.now();
        self.local.verified.retain(|_, at| now < *at + VERIFIED_FOR);
        let Some(last) = self.last_unwanted(view) else {
            self.local.verified.clear();
            return Ok(idle);
        };
        if last.end.is_none() && last.bytes > 0 {
            self.seal_active(view).await;
        }

        let droppable = view.record.droppable().take(SEGMENTS_MAX);
        let mut segments: Vec<_> = droppable
            .take_while(|segment| segment.base <= last.base)
            .collect();
        let Some(wanted) = segments.last().and_then(|segment| segment.end) else {
            self.local.verified.clear();
            return Ok(idle);
        };

        if let Some(needed) = self
            .tier
            .uploads
            .local_hold
            .needed_from(self.id, wanted)
            .await
        {
            segments.retain(|segment| segment.end <= Some(needed));
        }
        let mut chain = view.record.segments.iter().rev();
        if let Some(newest) = chain.find(|segment| segment.end.is_some())
            && !self.tiering.node.replication.is_open_everywhere(self.id)
        {
            segments.retain(|segment| segment.id != newest.id);
        }
        if segments.is_empty() {
            return Ok(NextRun::Soon);
        }

        let mut bytes = 0;
        segments.retain(|segment| {
            let has_room = bytes < DROP_BYTES;
            bytes += segment.bytes;
            has_room
        });
        self.drop_local(view, catalog, &segments).await?;
        Ok(NextRun::Now)
    }

    async fn seal_active(&mut self, view: &PartitionView) {
        let now = self.tiering.node.env.now();
        if now >= self.local.seal_not_before
            && !view.config.remote_log_copy_disable
            && let Some(active) = view.record.active()
        {
            self.local.seal_not_before = now.saturating_add(round(&self.tiering.node.config));
            // A failed roll is logged, and retried in the next round.
            let _ = self.tiering.partitions.roll(self.id, active.id).await;
        }
    }

    async fn drop_local(
        &mut self,
        view: &PartitionView,
        catalog: &Catalog,
        segments: &[&SegmentRecord],
    ) -> Result<(), DutyError> {
        let tier = self.tier.clone();
        let looked = async {
            self.verify(view, catalog, segments).await?;
            let _turn = tier.turn().await;
            tier.check().await?;
            self.check_readable(view, catalog, segments).await
        };
        match looked.await {
            Err(DutyError::Object(error)) => {
                self.confirm_damage(view, &error).await?;
                return Err(error.into());
            }
            looked => looked?,
        }

        if let Some((manifest, _)) = catalog.object
            && view.topic.replication_factor > 1
        {
            tier.confirm_shared(&self.tiering, manifest).await?;
        }

        let command = Command::DropLocal {
            partition: self.id,
            segments: segments.iter().map(|segment| segment.id).collect(),
        };
        match self.tiering.node.metadata.propose(command).await {
            // Total retention has deleted some of the segments.
            Err(ProposeError::Apply(ApplyError::StaleSegment { .. })) => {
                return Err(DutyError::Stale);
            }
            answer => answer?,
        };

        tracing::info!(
            partition = %self.tiering.node.partition_name(self.id),
            segments = segments.len(),
            "local segments dropped"
        );
        Ok(())
    }

    /// Verifies the store's copy of `segments` against the digests, because that copy is about to
    /// be the only one. Recently verified segments are skipped.
    async fn verify(
        &mut self,
        view: &PartitionView,
        catalog: &Catalog,
        segments: &[&SegmentRecord],
    ) -> Result<(), DutyError> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else {
            return Ok(());
        };

        let env = &self.tiering.node.env;
        let store = &*self.store;
        let offsets = first.base..last.base.next();
        let mut entries = catalog.entries_in(offsets, store).await?;
        entries.retain(|entry| {
            is_on_a_broker(&view.record, entry)
                && !self
                    .local
                    .verified
                    .contains_key(&(entry.pack, entry.position))
        });

        let packs: Vec<&[Entry]> = entries
            .chunk_by(|one, next| one.pack == next.pack)
            .collect();
        for pack in packs {
            let known = self.handle.state.lock().suspects.clone();
            if pack.iter().any(|entry| known.contains(&entry.pack)) {
                return Err(DutyError::Stale);
            }
            let _turn = self.tier.verify_turn().await;
            match verify_pack(env, store, pack).await {
                // One bad read does not prove corruption.
                Err(ObjectError::Damaged { .. }) => verify_pack(env, store, pack).await?,
                verified => verified?,
            }
            self.local.note_verified(pack, env.now());
        }

        Ok(())
    }

    /// Checks that a reader would find `segments` in the store: the manifest is intact and lists
    /// the segments, and the packs exist and are long enough.
    async fn check_readable(
        &self,
        view: &PartitionView,
        catalog: &Catalog,
        segments: &[&SegmentRecord],
    ) -> Result<(), DutyError> {
        let record = &*view.record;
        let store = &*self.store;
        let is_readable = |segment: &SegmentRecord| segment.end > Some(record.log_start);
        let mut tiered = segments.to_vec();
        tiered.retain(|segment| record.is_tiered(segment) && is_readable(segment));
        let (Some(first), Some(last)) = (tiered.first(), tiered.last()) else {
            return Ok(());
        };

        if let Some((key, digest)) = catalog.object {
            Manifest::load(store, key, Some(digest)).await?;
        }

        let offsets = first.base..last.base.next();
        let entries = catalog.entries_in(offsets, store).await?;
        if !entries
            .iter()
            .map(|entry| entry.id)
            .eq(tiered.iter().map(|segment| segment.id))
        {
            return Err(DutyError::NotInManifest(first.base));
        }

        let known = self.handle.state.lock().suspects.clone();
        let local = entries.iter().filter(|entry| is_on_a_broker(record, entry));
        let ends: BTreeMap<Key, u64> = local
            .map(|entry| (entry.pack, entry.pack_range().end))
            .collect();
        for (key, end) in ends {
            if known.contains(&key) {
                return Err(DutyError::Stale);
            }
            let read = store.get(&key.to_string(), end - 1..end).await;
            let last_byte = read.map_err(|error| ObjectError::of_request(key, error))?;
            if last_byte.is_empty() {
                return Err(Flaw::Truncated.of(key).into());
            }
        }

        Ok(())
    }
}
