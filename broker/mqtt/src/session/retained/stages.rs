//! Moves retained phases from stage to stage. The parent module has the diagram.

use std::sync::Arc;

use mainstem_broker_mqtt_retained::{Cut, RetainedEntry, Walk};

use super::{
    PendingRetained,
    phase::{JoinTimeout, LOG_WAITS_MAX, Offsets, Pass, Phase, ResumePoint, Stage, StoredPhase},
};
use crate::session::state::{machine::SubscriptionMap, subscription::Subscription};

/// The progress of the phase that has the turn.
pub(crate) enum WalkEvent<'a> {
    /// A read of the index has failed, and the phase pauses.
    Failed,
    PauseEnded,
    /// The queue is full after the entries `passed`, or the phase pauses for older live messages.
    Stopped {
        passed: &'a [RetainedEntry],
        must_wait: bool,
    },
    /// All entries of a read have passed, and the next read begins here.
    Continued(Walk),
    /// The phase goes on with the granted filter of this index.
    NextPart(usize),
    PassEnded,
}

impl PendingRetained {
    pub(crate) fn begin_subscribe(&mut self, is_stored: bool) -> Option<usize> {
        self.is_subscribing = true;
        is_stored.then(|| self.room_for_walks())
    }

    pub(crate) fn begin_join(&mut self, wanted: &[(Arc<Subscription>, bool)], is_stored: bool) {
        self.drop_unneeded_notes();
        self.is_joining = true;
        for (subscription, is_new) in wanted {
            // A new subscription's own starts say where the live messages begin.
            let stored = if is_stored {
                self.stored_from_start(subscription, is_new.then(Arc::default))
            } else {
                StoredPhase::Nothing
            };
            let phase = Phase::new(subscription.clone(), *is_new, stored);
            self.insert(phase, Stage::Joining);
        }
    }

    /// Ends the join of a SUBSCRIBE. After a timeout, `known` is the cut of the index and the
    /// offsets at which the session's live messages begin.
    pub(crate) fn end_join(
        &mut self,
        wanted: &[(Arc<Subscription>, bool)],
        are_empty: Vec<bool>,
        known: Option<(Cut, Offsets)>,
    ) {
        let timeouts = known.map(|(cut, live_starts)| {
            [None, Some(live_starts)].map(|live_starts| {
                let cut = cut.clone();
                Arc::new(JoinTimeout { cut, live_starts })
            })
        });

        for ((subscription, is_new), is_empty) in wanted.iter().zip(are_empty) {
            let Some(mut phase) = self.take_at(subscription, Stage::Joining) else {
                continue;
            };
            if is_empty {
                continue;
            }
            let Some([of_new, of_repeated]) = &timeouts else {
                self.start_pass(phase);
                continue;
            };

            let timeout = if *is_new { of_new } else { of_repeated }.clone();
            if phase.walk_id().is_some() {
                // One cursor cannot describe two passes, so a stored walk gets every message late.
                phase.pass = Pass::Missed(timeout);
                self.insert(phase, Stage::JoiningLate);
            } else {
                phase.pass = Pass::Known(timeout);
                self.start_pass(phase);
            }
        }

        self.is_joining = false;
    }

    pub(crate) fn end_subscribe(&mut self) {
        self.is_subscribing = false;
        if std::mem::take(&mut self.is_joining) {
            self.interrupt(|phase| phase.stage == Stage::Joining);
        }
    }

    pub(crate) fn restart(
        &mut self,
        subscriptions: &SubscriptionMap,
        positions: Offsets,
        live_starts: Offsets,
    ) {
        let point = Arc::new(ResumePoint {
            positions,
            live_starts,
        });
        self.is_interrupted = false;
        self.sending = None;
        // A join in flight may have begun before this point.
        self.is_joining_late = false;

        for filter in self.filters_where(|phase| phase.stage == Stage::Interrupted) {
            let Some((former, present)) = self.take(&filter).zip(subscriptions.get(&filter)) else {
                continue;
            };
            if !present.is_plain() || !present.is_granted() {
                self.insert(former, Stage::Queued);
                continue;
            }

            let stored = match former.stored {
                // A later SUBSCRIBE may have raised the QoS without asking for retained messages.
                StoredPhase::Filter => self.stored_from_start(present, None),
                stored => stored,
            };
            let mut phase = Phase::new(present.clone(), false, stored);
            phase.pass = Pass::Resumed(point.clone());
            self.insert(phase, Stage::JoiningLate);
        }
    }

    pub(crate) fn start_late_task(&mut self, number: impl FnOnce() -> u64) -> Option<u64> {
        let is_needed = self.late_task.is_none() && !self.late.is_empty();
        is_needed.then(|| *self.late_task.insert(number()))
    }

    pub(crate) fn begin_late_join(&mut self, task: u64) -> Option<()> {
        self.late_task.filter(|own| *own == task)?;
        self.drop_unneeded_notes();
        self.is_joining_late = true;
        Some(())
    }

    pub(crate) fn end_late_join(
        &mut self,
        task: u64,
        joined: &[Arc<Subscription>],
    ) -> Option<bool> {
        if self.late_task != Some(task) {
            return None;
        }

        let was_noting = std::mem::take(&mut self.is_joining_late);
        if was_noting {
            for subscription in joined {
                if let Some(phase) = self.take_at(subscription, Stage::JoiningLate) {
                    self.start_pass(phase);
                }
            }
        }

        let is_done = self.late.is_empty();
        if is_done {
            self.late_task = None;
        }
        Some(is_done)
    }

    pub(crate) fn advance(&mut self, event: WalkEvent<'_>) {
        let Some(first) = self.first_mut() else {
            return;
        };
        match event {
            WalkEvent::Failed => first.pause(),
            WalkEvent::PauseEnded => {
                if let Stage::Paused(turn) = first.stage {
                    first.stage = Stage::Walking(turn);
                }
            }
            WalkEvent::Stopped { passed, must_wait } => {
                first.note_wait(must_wait);
                if let Some(last) = passed.last() {
                    first.next.pass(last);
                }
            }
            WalkEvent::Continued(next) => {
                first.note_wait(false);
                first.next = next;
            }
            WalkEvent::NextPart(part) => {
                first.note_wait(false);
                first.begin_part(part);
            }
            WalkEvent::PassEnded => self.end_pass(),
        }
    }

    /// Removes and returns the progress of sending retained messages to `subscription`, unless the
    /// progress has left `stage` or a later SUBSCRIBE has replaced the subscription.
    fn take_at(&mut self, subscription: &Arc<Subscription>, stage: Stage) -> Option<Phase> {
        let phase = self.phases.get(&subscription.full);
        phase.filter(|phase| phase.stage == stage && phase.is_for(subscription))?;
        self.take(&subscription.full)
    }
}

impl Phase {
    fn pause(&mut self) {
        if let Stage::Walking(turn) = self.stage {
            self.stage = Stage::Paused(turn);
        }
    }

    fn note_wait(&mut self, must_wait: bool) {
        if must_wait {
            self.log_waits += 1;
            self.pause();
        } else if self.log_waits < LOG_WAITS_MAX {
            self.log_waits = 0;
        }
    }
}
