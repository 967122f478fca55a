//! Local retention: dropping the segments that the store has.

use std::{collections::BTreeMap, time::Duration};

use mainstem_metadata::{ApplyError, Command, ProposeError, SegmentRecord};
use mainstem_record::Offset;
use mainstem_tier::{Entry, Flaw, Key, Manifest, ObjectError, verify_pack};

use crate::{
    partition::maintenance::spans::{self, Limits, Span},
    tier::upload::{Catalog, Failure, NextRun, SEGMENTS_MAX, View, Worker, is_on_a_broker, round},
};

/// How often the size of a partition is compared with `local.retention.bytes` while it grows.
const GROWTH_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How long a pack counts as sound after it was read, while its segments are about to be dropped.
const VERIFIED_FOR: Duration = Duration::from_secs(60);
/// One drop ends with the segment that takes it to so many bytes, so that reading them delays no upload long.
const DROP_BYTES: u64 = 256 << 20;

/// What a worker remembers for local retention.
#[derive(Default)]
pub(in crate::tier) struct LocalState {
    /// The log end at the last turn.
    log_end: Option<Offset>,
    /// Records with old timestamps are past `local.retention.ms` at once, so only one segment a round is
    /// sealed for it.
    seal_not_before: Duration,
    /// When segments were read from the store, by pack and position. A turn that has nothing to drop
    /// forgets them.
    verified: BTreeMap<(Key, u64), Duration>,
}

impl LocalState {
    pub(in crate::tier) fn note_verified(&mut self, entries: &[Entry], now: Duration) {
        let places = entries.iter().map(|it| ((it.pack, it.position), now));
        self.verified.extend(places);
    }
}

impl Worker {
    /// The newest segment that should leave the disk, with all before it, whether the store has them or not.
    pub(in crate::tier) fn last_unwanted(&self, view: &View) -> Option<Span> {
        let spans = spans::of_chain(&view.record, view.partition.segments());
        let local = view.config.local_retention();
        let limits = Limits {
            ms: local.ms,
            bytes: local.bytes,
            start: view.record.log_start,
        };
        let expired = spans::expired(&spans, limits, &self.core.env.deletion_timeline());
        let through = self.handle.state.lock().released;
        let released = spans.partition_point(|span| Some(span.base) <= through);
        spans.get(expired.max(released).checked_sub(1)?).copied()
    }

    /// Drops the unwanted segments that the store has, and seals an unwanted active one.
    pub(in crate::tier) async fn apply_local_retention(
        &mut self,
        view: &View,
        catalog: &Catalog,
    ) -> Result<NextRun, Failure> {
        let log_end = Some(view.partition.ends().log_end);
        let has_grown = std::mem::replace(&mut self.local.log_end, log_end) != log_end;
        let is_bounded = view.config.local_retention().bytes >= 0;
        let idle = match has_grown && is_bounded && view.record.segments.len() > 1 {
            true => NextRun::After(GROWTH_CHECK_INTERVAL),
            false => NextRun::Round,
        };
        let now = self.core.env.now();
        self.local.verified.retain(|_, at| now < *at + VERIFIED_FOR);
        let Some(last) = self.last_unwanted(view) else {
            self.local.verified.clear();
            return Ok(idle);
        };
        if last.end.is_none() && last.bytes > 0 {
            self.seal_active(view).await;
        }
        let droppable = view.record.droppable().take(SEGMENTS_MAX);
        let mut segments: Vec<_> = droppable.take_while(|it| it.base <= last.base).collect();
        let Some(wanted) = segments.last().and_then(|segment| segment.end) else {
            self.local.verified.clear();
            return Ok(idle);
        };
        if let Some(needed) = self.tier.uploads.needed_from(self.id, wanted) {
            segments.retain(|segment| segment.end <= Some(needed));
        }
        let mut chain = view.record.segments.iter().rev();
        if let Some(newest) = chain.find(|segment| segment.end.is_some())
            && !self.core.replication.is_open_everywhere(self.id)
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

    async fn seal_active(&mut self, view: &View) {
        let now = self.core.env.now();
        if now >= self.local.seal_not_before
            && !view.config.remote_log_copy_disable
            && let Some(active) = view.record.active()
        {
            self.local.seal_not_before = now.saturating_add(round(&self.core.config));
            // A failure is logged, and it is tried again in the next round.
            let _ = self.core.roll(self.id, active.id).await;
        }
    }

    async fn drop_local(
        &mut self,
        view: &View,
        catalog: &Catalog,
        segments: &[&SegmentRecord],
    ) -> Result<(), Failure> {
        let tier = self.tier.clone();
        let looked = async {
            self.verify(view, catalog, segments).await?;
            let _turn = tier.turn().await;
            tier.check().await?;
            self.look(view, catalog, segments).await
        };
        match looked.await {
            Err(Failure::Object(error)) => {
                self.confirm_damage(view, &error).await?;
                return Err(error.into());
            }
            looked => looked?,
        }
        if let Some((manifest, _)) = catalog.object
            && view.topic.replication_factor > 1
        {
            let confirmed = tier.confirm_shared(&self.core, manifest).await;
            confirmed.map_err(Failure::Local)?;
        }
        let command = Command::DropLocal {
            partition: self.id,
            segments: segments.iter().map(|segment| segment.id).collect(),
        };
        match self.core.metadata.propose(command).await {
            // Total retention has deleted some of them.
            Err(ProposeError::Apply(ApplyError::StaleSegment { .. })) => {
                return Err(Failure::Stale);
            }
            answer => answer?,
        };
        tracing::info!(
            partition = %self.core.partition_name(self.id),
            segments = segments.len(),
            "local segments dropped"
        );
        Ok(())
    }

    /// Reads the store's copy of `segments` against its digests, unless that has only just been done: it
    /// is about to be the last one.
    async fn verify(
        &mut self,
        view: &View,
        catalog: &Catalog,
        segments: &[&SegmentRecord],
    ) -> Result<(), Failure> {
        let (Some(first), Some(last)) = (segments.first(), segments.last()) else {
            return Ok(());
        };
        let (env, store) = (&self.core.env, &*self.store);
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
                return Err(Failure::Stale);
            }
            let _turn = self.tier.verify_turn().await;
            match verify_pack(env, store, pack).await {
                // One wrong read is no proof of damage.
                Err(ObjectError::Damaged { .. }) => verify_pack(env, store, pack).await?,
                verified => verified?,
            }
            self.local.note_verified(pack, env.now());
        }
        Ok(())
    }

    /// Checks that a reader would find `segments` in the store: the manifest is intact and lists them, and
    /// their packs are there and long enough.
    async fn look(
        &self,
        view: &View,
        catalog: &Catalog,
        segments: &[&SegmentRecord],
    ) -> Result<(), Failure> {
        let (record, store) = (&*view.record, &*self.store);
        let is_readable = |it: &SegmentRecord| it.end > Some(record.log_start);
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
            .map(|it| it.id)
            .eq(tiered.iter().map(|it| it.id))
        {
            let why = format!("the manifest lacks a segment from offset {} on", first.base);
            return Err(Failure::Local(why));
        }
        let known = self.handle.state.lock().suspects.clone();
        let local = entries.iter().filter(|it| is_on_a_broker(record, it));
        let ends: BTreeMap<Key, u64> = local.map(|it| (it.pack, it.pack_range().end)).collect();
        for (key, end) in ends {
            if known.contains(&key) {
                return Err(Failure::Stale);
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
