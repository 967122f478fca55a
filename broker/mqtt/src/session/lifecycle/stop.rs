//! Ends the connections of a stopping node, in the order of what a crash would harm most (decision
//! 0130):
//!
//! 1. A received DISCONNECT, without which the next owner would publish the will.
//! 2. The positions of the other sessions.
//! 3. The wills. Until its turn, a will stays in its offline session like one with a delay, so a
//!    CONNECT or another node's request publishes it at once.
//!
//! No session is parked, because the process is about to end.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
};

use futures_util::FutureExt;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_env::BoxFuture;
use parking_lot::Mutex;

use super::{SessionLifecycle, detach::Absent};
use crate::{
    session::{state::SessionEntry, store::park::OfflineWrite},
    types::Disconnect,
};

/// The number of waiting wills that begin together.
const WILLS_PER_STEP: usize = 256;

/// A session whose will is due, and the epoch of its ended connection.
type WaitingWill = (Arc<SessionEntry>, u32);

/// The wills that wait for their turn. `None` while no task starts them.
#[derive(Default)]
pub(crate) struct WaitingWills(Mutex<Option<VecDeque<WaitingWill>>>);

// === impl WaitingWills ===

impl WaitingWills {
    /// Adds a will, and returns whether the caller must spawn the task that starts the wills.
    fn push(&self, entry: Arc<SessionEntry>, epoch: u32) -> bool {
        let mut waiting = self.0.lock();
        let needs_task = waiting.is_none();
        waiting.get_or_insert_default().push_back((entry, epoch));
        needs_task
    }

    /// Takes the wills of one step. After `None`, the calling task must end.
    fn take_step(&self) -> Option<Vec<WaitingWill>> {
        let mut waiting = self.0.lock();
        waiting.take_if(|wills| wills.is_empty());
        let wills = waiting.as_mut()?;
        let count = wills.len().min(WILLS_PER_STEP);
        Some(wills.drain(..count).collect())
    }
}

// === impl SessionLifecycle ===

impl SessionLifecycle {
    /// Handles the end of a connection during a stop. The work continues in a task of its own,
    /// because the connection's task is aborted after `mainstem.drain.ms`.
    pub(crate) fn end_connection_at_stop(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        end: Disconnect,
    ) {
        let mut ending = self.ending_at_stop(entry, epoch, end);
        // The first poll applies a DISCONNECT before the client can see the close and reconnect.
        let first_poll = tokio::task::coop::unconstrained(&mut ending);
        if first_poll.now_or_never().is_none() {
            self.sessions.spawn_ending("mqtt session end", ending);
        }
    }

    /// Returns the work that follows the end of a connection during a stop.
    pub(crate) fn ending_at_stop(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        end: Disconnect,
    ) -> BoxFuture<'static, ()> {
        self.sessions.stop.ends_left.fetch_add(1, Ordering::SeqCst);
        let lifecycle = self.clone();
        let entry = entry.clone();
        Box::pin(async move {
            let stored = lifecycle.leave_at_stop(&entry, epoch, &end).await;
            let stop = &lifecycle.sessions.stop;
            if is_settled(&stored) {
                stop.ends_left.fetch_sub(1, Ordering::SeqCst);
            } else {
                stop.ends_failed.fetch_add(1, Ordering::SeqCst);
            }
        })
    }

    /// Takes a session offline or ends it, and returns when a persistent session is stored.
    async fn leave_at_stop(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        end: &Disconnect,
    ) -> Result<(), PublishError> {
        let control = entry.control.lock().await;
        if !entry.state.lock().is_connected(epoch) {
            return Ok(());
        }
        self.subscriptions.detach(entry);
        let Absent {
            epoch,
            expiry_s,
            delay_s,
        } = self.apply_end(entry, end).await;
        if delay_s == Some(0) {
            self.sessions.stop.wills_left.fetch_add(1, Ordering::SeqCst);
        }

        if expiry_s == 0 {
            if delay_s == Some(0) {
                self.wills.wind_up(entry, None);
                self.queue_will(entry, epoch);
            } else {
                Box::pin(self.end_session(entry)).await;
            }
            return Ok(());
        }
        self.wills.wind_up(entry, None);
        self.joins.drop_empty(entry);

        let mut _turn = None;
        if end.publish_will {
            let index = self.sessions.owners.part_of(&entry.client_id).index;
            let turn = self.sessions.stop.turn(index).await;
            if turn.is_none() || self.sessions.begins_no_more() {
                return Err(stopped());
            }
            _turn = turn;
        }
        let writer = &self.writer;
        let written = Box::pin(writer.write_offline(entry, epoch, OfflineWrite::Whole)).await;

        if delay_s == Some(0) {
            self.queue_will(entry, epoch);
        }
        let delay_s = delay_s.filter(|delay_s| *delay_s > 0);
        self.start_timers(entry, epoch, expiry_s, delay_s, 0);
        drop(control);

        match written? {
            Some(written) => writer.until_stored(entry, epoch, written.ticket).await,
            None => Ok(()),
        }
    }

    fn queue_will(self: &Arc<Self>, entry: &Arc<SessionEntry>, epoch: u32) {
        if self.waiting_wills.push(entry.clone(), epoch) {
            let starting = self.clone().start_waiting_wills();
            self.sessions.spawn_ending("mqtt wills", starting);
        }
    }

    /// Starts the waiting wills as fast as they get their turns to be published.
    async fn start_waiting_wills(self: Arc<Self>) {
        let sessions = &self.sessions;
        loop {
            // The wills of the last step run first, and so stand ahead in the queue for turns.
            tokio::task::yield_now().await;
            sessions.until_wills_may_follow().await;
            drop(self.wills.will_turns.acquire().await);
            if sessions.begins_no_more() {
                return;
            }

            let Some(wills) = self.waiting_wills.take_step() else {
                return;
            };
            for (entry, epoch) in wills {
                let lifecycle = self.clone();
                sessions.spawn_ending("mqtt will", async move {
                    let published = lifecycle.publish_waiting_will(&entry, epoch).await;
                    if is_settled(&published) {
                        let stop = &lifecycle.sessions.stop;
                        stop.wills_left.fetch_sub(1, Ordering::SeqCst);
                    }
                });
            }
        }
    }

    /// Publishes a will that has waited, and then removes it from the session's record, or deletes a
    /// clean session. Does nothing if a CONNECT or another node has seen to the will meanwhile.
    async fn publish_waiting_will(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
    ) -> Result<(), PublishError> {
        let (publishing, is_persistent) = {
            let _control = entry.control.lock().await;
            let mut state = entry.state.lock();
            if state.epoch() != epoch || !state.is_kept_offline() {
                return Ok(());
            }
            let Some(will) = state.take_will() else {
                return Ok(());
            };
            let due = state.make_due(will);
            let appends = state.take_appends();
            let (_, publishing) = self
                .wills
                .begin_wind_up(entry, &mut state, appends, Some(due));
            (publishing, state.is_persistent())
        };
        publishing.await;

        if !is_persistent {
            let _control = entry.control.lock().await;
            Box::pin(self.remove_session(entry, epoch)).await;
            return Ok(());
        }
        let part = if entry.state.lock().is_offline_stored() {
            OfflineWrite::WithoutPositions
        } else {
            OfflineWrite::Whole
        };
        match Box::pin(self.writer.write_offline(entry, epoch, part)).await? {
            Some(written) => self.writer.until_stored(entry, epoch, written.ticket).await,
            None => Ok(()),
        }
    }
}

/// Whether a write leaves nothing undone. A fenced session has a new connection or a new owner.
fn is_settled(outcome: &Result<(), PublishError>) -> bool {
    matches!(outcome, Ok(()) | Err(PublishError::Fenced))
}

fn stopped() -> PublishError {
    PublishError::Transient("the node is shutting down".to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstem_config::Config;
    use mainstem_record::PartitionIndex;
    use tokio::task::coop::unconstrained;

    use super::*;
    use crate::tests::Node;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn disconnect_is_stored_ahead_of_the_ends_that_wait() {
        let mut config = Config::default();
        config.mqtt.sessions_partitions = 1;
        let node = Node::start_with(config).await;
        let lost = node.connect("lost", 1000).await.session;
        let polite = node.connect("polite", 1000).await.session;
        let (lost_entry, polite_entry) = (lost.entry.clone(), polite.entry.clone());
        let sessions = lost.connections.sessions.clone();
        let env = &sessions.core.env;
        let deadline = env.now() + Duration::from_secs(20);
        let until_stored = async |entry: &SessionEntry| {
            while !entry.state.lock().is_offline_stored() {
                assert!(env.now() < deadline, "{entry:?} is not stored");
                env.sleep(Duration::from_millis(1)).await;
            }
        };

        sessions.stop.begin(deadline);
        let mut turns = Vec::new();
        while let Some(turn) = unconstrained(sessions.stop.turn(PartitionIndex(0))).now_or_never() {
            turns.push(turn);
        }
        lost.disconnect(Disconnect::LOST).await;
        let normal = Disconnect {
            publish_will: false,
            session_expiry_s: None,
        };
        polite.disconnect(normal).await;

        until_stored(&polite_entry).await;
        assert!(!lost_entry.state.lock().is_offline_stored());
        drop(turns);
        until_stored(&lost_entry).await;
    }
}
