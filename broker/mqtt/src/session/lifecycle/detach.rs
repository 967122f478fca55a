//! Ends connections and sessions. A persistent session goes offline and starts the timers of its
//! will and expiry. A session that is over is deleted once the will is stored.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::routing::AccessTicket;
use mainstem_env::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::SessionLifecycle;
use crate::{
    session::{
        state::SessionEntry,
        store::{
            Sessions,
            timers::{Timer, TimerKind},
            writer::report_failed_deletion,
        },
    },
    types::Disconnect,
};

/// The terms on which a session is left when its connection has ended.
pub(super) struct Absent {
    pub(super) epoch: u32,
    pub(super) expiry_s: u32,
    /// The delay of the will. `None` without a will.
    pub(super) delay_s: Option<u32>,
}

impl SessionLifecycle {
    /// Handles the end of a connection. Does nothing if another connection has taken over.
    pub(crate) fn end_connection<'a>(
        self: &'a Arc<Self>,
        entry: &'a Arc<SessionEntry>,
        epoch: u32,
        end: Disconnect,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let _control = entry.control.lock().await;
            if entry.state.lock().is_connected(epoch) {
                self.go_offline(entry, &end).await;
            }
        })
    }

    /// Stops delivery to an online session whose connection has ended, and then takes the session
    /// offline, or ends a clean session. The caller holds the session's `control` lock.
    pub(crate) async fn go_offline(self: &Arc<Self>, entry: &Arc<SessionEntry>, end: &Disconnect) {
        self.subscriptions.detach(entry);
        self.leave(entry, end).await;
    }

    /// Takes a persistent session offline after delivery to it has stopped, by storing the session
    /// and starting the will and expiry timers. A clean session is ended instead. The caller holds
    /// the `control` lock. The returned token is cancelled when the session's write is over.
    pub(crate) async fn leave(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        end: &Disconnect,
    ) -> Option<CancellationToken> {
        let Absent {
            epoch,
            expiry_s,
            delay_s,
        } = self.apply_end(entry, end).await;
        if expiry_s == 0 {
            self.end_session(entry).await;
            return None;
        }

        self.wills.wind_up(entry, None);
        self.joins.drop_empty(entry);

        // This write is not awaited. Without the write, a crash leaves an older checkpoint, which
        // only repeats QoS 1.
        let stored = self.writer.store_offline(entry, epoch).await;
        if let Err(error) = &stored {
            tracing::warn!(
                client_id = %entry.client_id,
                reason = "unavailable",
                %error,
                "failed to persist offline session state"
            );
        }

        if delay_s == Some(0) {
            self.publish_pending_will(entry, epoch);
        }
        let delay_s = delay_s.filter(|delay_s| *delay_s > 0);
        self.start_timers(entry, epoch, expiry_s, delay_s, 0);
        stored.ok().flatten()
    }

    /// Reports the end of a detached connection, and applies it to the session's expiry and will.
    pub(super) async fn apply_end(&self, entry: &Arc<SessionEntry>, end: &Disconnect) -> Absent {
        self.events.report_end(entry).await;

        let mut state = entry.state.lock();
        state.disconnect(end, self.core.config.mqtt.session_expiry_s_max);
        self.sessions.revoke(&mut state);
        Absent {
            epoch: state.epoch(),
            expiry_s: state.expiry_s(),
            delay_s: state.will().map(|will| will.delay_s),
        }
    }

    /// Starts the will delay and session expiry timers of a session that has been offline for
    /// `elapsed_s` seconds.
    pub(crate) fn start_timers(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        expiry_s: u32,
        delay_s: Option<u32>,
        elapsed_s: u32,
    ) {
        let remaining =
            |seconds: u32| Duration::from_secs(u64::from(seconds.saturating_sub(elapsed_s)));
        let mut keys = Vec::new();
        if let Some(delay_s) = delay_s {
            let after = remaining(delay_s.min(expiry_s));
            keys.push(
                self.sessions
                    .timers
                    .start(after, entry.clone(), epoch, TimerKind::Will),
            );
        }
        if expiry_s != u32::MAX {
            let after = remaining(expiry_s);
            keys.push(
                self.sessions
                    .timers
                    .start(after, entry.clone(), epoch, TimerKind::Expiry),
            );
        }
        entry.state.lock().note_timers(keys);
    }

    /// Publishes the will of an offline session or ends the session, when the will delay or expiry
    /// timer fires. Does nothing if the client has connected since `epoch`.
    pub(crate) async fn timer_fired(
        self: &Arc<Self>,
        entry: Arc<SessionEntry>,
        epoch: u32,
        kind: TimerKind,
    ) {
        let _control = entry.control.lock().await;
        {
            let state = entry.state.lock();
            if state.epoch() != epoch || !state.is_kept_offline() {
                return;
            }
        }
        match kind {
            TimerKind::Will => self.publish_pending_will(&entry, epoch),
            TimerKind::Expiry => {
                self.metrics.sessions_expired.inc();
                self.end_session(&entry).await;
            }
        }
    }

    /// Publishes the will of an offline session. The session's record drops the will only
    /// afterwards, so a crash in between may repeat the will but never loses it.
    fn publish_pending_will(self: &Arc<Self>, entry: &Arc<SessionEntry>, epoch: u32) {
        let Some(will) = entry.state.lock().take_will() else {
            return;
        };
        let Some(pending) = self.wills.wind_up(entry, Some(will)) else {
            return;
        };
        let lifecycle = self.clone();
        let entry = entry.clone();
        self.sessions.spawn_ending("mqtt will", async move {
            pending.wait().await;
            // If this write is fenced, a new connection has already replaced the will.
            if let Ok(Some(stored)) = lifecycle.writer.store_offline(&entry, epoch).await {
                stored.cancelled().await;
            }
        });
    }

    /// Ends a session that has no connection. The caller holds `control`. The session is removed
    /// once the will is stored, and a connection that arrives before then starts anew in the same
    /// entry.
    pub(crate) async fn end_session(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let (epoch, will, is_claimed) = {
            let mut state = entry.state.lock();
            let Some(ending) = state.end() else { return };
            self.sessions.timers.cancel(ending.timers_to_cancel);
            let is_claimed = state.claim().is_some();
            (state.epoch(), ending.will_to_publish, is_claimed)
        };

        let pending = self.wills.wind_up(entry, will);
        if pending.is_none() && !is_claimed {
            return self.remove_session(entry, epoch).await;
        }

        let entry = entry.clone();
        let is_only_claim = pending.is_none() && !entry.state.lock().has_records();
        if is_only_claim && !self.sessions.is_closing() {
            return self.remove_in_next_round(entry, epoch);
        }

        let lifecycle = self.clone();
        self.sessions.spawn_ending("mqtt session end", async move {
            if let Some(pending) = pending {
                pending.wait().await;
            }
            let _control = entry.control.lock().await;
            lifecycle.remove_session(&entry, epoch).await;
        });
    }

    /// Deletes a session that ended at `epoch`, unless a connection has arrived since or the will
    /// is left for the next owner. The caller holds `control`.
    pub(crate) async fn remove_session(self: &Arc<Self>, entry: &Arc<SessionEntry>, epoch: u32) {
        // Taking this lock waits for a claim that is being written, so the state then knows the
        // claim.
        let _order = entry.writes.lock().await;
        let (keys, claim) = {
            let mut state = entry.state.lock();
            (state.remove(&entry.client_id, epoch), state.claim())
        };
        let Some(keys) = keys else { return };

        let _unlist = Unlist {
            sessions: &self.sessions,
            entry,
        };
        if keys.is_empty() {
            return;
        }

        let part = self.sessions.owners.part_of(&entry.client_id);
        if claim.is_none() {
            let ended = &mut part.known.lock().ended;
            ended.insert(entry.client_id.clone(), entry.number);
        }
        let Some(ticket) = self.writer.delete_records(entry, keys, claim, true).await else {
            return;
        };
        if claim.is_none() {
            return self.forget_when_applied(entry, ticket);
        }

        // Wait for the tombstones to be applied, because the next claim must not find the old
        // records.
        match ticket.await {
            Ok(last) => {
                _ = self
                    .sessions
                    .owners
                    .applied_to(part, last.last_offset.next())
                    .await
            }
            Err(error) => report_failed_deletion(&entry.client_id, error),
        }
    }

    /// Treats an unclaimed session as ended until its tombstones are applied, so that no CONNECT
    /// waits for them. Records that survive a crash meanwhile are deleted at the next start.
    fn forget_when_applied(self: &Arc<Self>, entry: &SessionEntry, tombstones: AccessTicket) {
        let lifecycle = self.clone();
        let client = entry.client_id.clone();
        let number = entry.number;
        self.core.spawn("mqtt session end", async move {
            let Ok(last) = tombstones.await else { return };
            let part = lifecycle.sessions.owners.part_of(&client);
            let applied = part.applied(last.last_offset.next());
            if lifecycle
                .core
                .stop
                .run_until_cancelled(applied)
                .await
                .is_some()
            {
                let ended = &mut part.known.lock().ended;
                if ended.get(&client) == Some(&number) {
                    ended.remove(&client);
                }
            }
        });
    }

    /// Fires the will delay and expiry timers of offline sessions, until the node stops.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        loop {
            match self.sessions.timers.take_due() {
                Ok(Timer { entry, epoch, kind }) => self.timer_fired(entry, epoch, kind).await,
                Err(wait) => tokio::select! {
                    biased;
                    () = self.core.stop.cancelled() => return,
                    () = self.core.env.sleep_until_tick(wait) => {}
                    () = self.sessions.timers.changed.notified() => {}
                },
            }
            if self.core.stop.is_cancelled() {
                return;
            }
        }
    }
}

/// A guard that removes an ended session from the node's in-memory table when dropped. The removal
/// must follow the session's tombstones, which would otherwise delete the records of the client's
/// next session.
struct Unlist<'a> {
    sessions: &'a Sessions,
    entry: &'a Arc<SessionEntry>,
}

impl Drop for Unlist<'_> {
    fn drop(&mut self) {
        self.sessions.entries.remove(self.entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        QoS,
        tests::{exactly_once::start, subscribe},
    };

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn positions_are_taken_while_the_session_is_still_in_the_trie() {
        let node = start().await;
        let device = node.connect("d", 1000).await.session;
        subscribe(&device, "t/#", QoS::AtLeastOnce).await;
        let (connections, entry) = (&device.connections, &device.entry);
        let (runtime, env) = (tokio::runtime::Handle::current(), &connections.core.env);
        let deadline = env.now() + Duration::from_secs(20);
        std::thread::scope(|scope| {
            let _frozen = connections.subscriptions.trie.read();
            scope.spawn(|| {
                let _entered = runtime.enter();
                connections.subscriptions.detach(entry);
            });
            while entry.state.lock().is_online() {
                assert!(env.now() < deadline, "it leaves the trie first");
                std::thread::yield_now();
            }
        });
    }
}
