//! The writer's part in taking recovery points. See [`crate::recovery::points`].

use mainstem_record::Offset;

use super::Writer;
use crate::{
    partition::{
        shared::Status,
        spec::{Commit, Role},
    },
    planted::{Bug, planted},
    recovery::points::PointDraft,
    shard::ShardCore,
};

// === impl Writer ===

impl Writer {
    /// Begins a recovery point. Nothing may be staged.
    pub(crate) fn begin_point(&mut self, core: &mut ShardCore) {
        let draft = match self.shared.status() {
            Status::Open if self.postpone_point(core) => return,
            Status::Open => self.draft(),
            Status::Failed | Status::Removed => None,
        };
        let Some(draft) = draft else {
            core.points.track(self.slot, 0);
            return;
        };
        core.points.begin(self.slot, draft);
        if self.is_dirty() {
            self.want_sync(core);
        } else {
            self.report_synced_to_points(core);
        }
    }

    fn postpone_point(&self, core: &mut ShardCore) -> bool {
        let copied = self.shared.dedupe.lock().size_bytes();
        core.points.postpone(self.slot, copied as u64)
    }

    /// Reports to the recovery point scheduler how far the active segment is synced.
    pub(crate) fn report_synced_to_points(&self, core: &mut ShardCore) {
        if let Some(active) = &self.active {
            let interval = core.options.index_interval_bytes;
            let segment = active.segment.id;
            let position = active.synced_position;
            let kept = self.kept_end();
            core.points
                .synced(&core.env, segment, position, kept, interval);
        }
    }

    /// Returns a draft of a recovery point at the current end. Returns `None` if nothing changed
    /// since the last point, or the end may still be truncated.
    pub(crate) fn unsaved_draft(&self, core: &ShardCore) -> Option<PointDraft> {
        if core.points.unsaved(self.slot) == 0 {
            return None;
        }
        self.draft().filter(|draft| draft.end <= self.kept_end())
    }

    /// Returns the offset below which nothing will be truncated.
    fn kept_end(&self) -> Offset {
        match self.role {
            Role::Leader(Commit::Own) => Offset(i64::MAX),
            _ if planted(Bug::PointAboveCommitted) => Offset(i64::MAX),
            Role::Leader(Commit::External) | Role::Follower | Role::Fenced => {
                self.shared.ends().committed_end
            }
        }
    }

    fn draft(&self) -> Option<PointDraft> {
        let active = self.active.as_ref()?;
        let (entries, time_range) = {
            let state = active.segment.state.read();
            let (_, index) = state.open.as_ref()?;
            (index.entries().len(), index.time_range())
        };

        Some(PointDraft {
            segment: active.segment.clone(),
            file: active.file.clone(),
            end: active.next,
            bytes: active.position,
            entries,
            time_range,
            written_wall_ms: active.segment.written_wall_ms(),
            digest: active.digest.clone(),
            dedupe: self.shared.dedupe.lock().clone(),
        })
    }
}
