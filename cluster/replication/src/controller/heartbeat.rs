//! Sends this broker's heartbeats to the controller, and serves heartbeats while this node is the
//! controller. A heartbeat also reports the nodes that reject this node's connections.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, next_tick};
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::BrokerId;

use super::{ALONE_PAUSE, ControllerInner, party::rejection};
use crate::wire::{Heartbeat, HeartbeatAnswer, Session, Suspect};

/// The delay before a heartbeat that got no answer is sent again.
const RETRY: Duration = Duration::from_millis(100);
/// The longest wait for the answer to one heartbeat.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the heartbeats of other nodes.
pub(super) struct LivenessService(pub(super) Arc<ControllerInner>);

// === impl LivenessService ===

impl Handler for LivenessService {
    fn call<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let answer = Heartbeat::decode(body)
            .map_err(|error| rejection(&error))
            .map(|heartbeat| {
                // A node may send heartbeats only for its own broker.
                if heartbeat.member.broker == from.node {
                    self.0.take_heartbeat(&heartbeat)
                } else {
                    self.0.empty_answer(Session::Unknown)
                }
            });
        Box::pin(std::future::ready(answer.map(|answer| answer.encode())))
    }
}

// === impl ControllerInner ===

impl ControllerInner {
    /// Sends heartbeats until stopped: at each interval, and at once when the controller changes or
    /// another node rejects a connection.
    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        let mut leadership = self.metadata.leadership();
        let mut reached = self.peers.as_ref().map(|peers| peers.changes());
        // Without peers the controller runs in this process, and has no failure to detect.
        let interval = match self.peers {
            Some(_) => self.interval,
            None => self.interval.max(ALONE_PAUSE),
        };
        let mut due = self.env.now();

        loop {
            leadership.borrow_and_update();
            let has_news = self.look_at_peers();
            let now = self.env.now();
            if has_news {
                self.wake.notify_one();
            }
            if has_news || now >= due {
                due = next_tick(now, interval);
                self.send_heartbeat();
            }

            let changed = async {
                let changed = match &mut reached {
                    Some(reached) => reached.changed().await.is_ok(),
                    None => false,
                };
                // There are no peers, or the peers are closed, in which case this task is about to
                // stop too.
                if !changed {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                changed = leadership.changed() => match changed {
                    Ok(()) => due = now,
                    Err(_) => return,
                },
                () = self.heartbeat_now.notified() => due = now,
                () = changed => {}
                () = self.env.sleep(due.saturating_sub(now)) => {}
            }
        }
    }

    fn look_at_peers(&self) -> bool {
        let Some(peers) = &self.peers else {
            return false;
        };
        let attempts = |node| peers.refused(node).map(|refused| refused.attempts);
        let image = self.metadata.image();
        let mut suspects = self.suspects.lock();
        suspects.look(&image, attempts, self.env.now())
    }

    /// Sends one heartbeat in a separate task, so that later heartbeats do not wait for a
    /// controller that does not answer.
    fn send_heartbeat(self: &Arc<Self>) {
        let inner = Arc::clone(self);
        let number = self.heartbeats.fetch_add(1, Ordering::Relaxed) + 1;
        let sent = async move {
            let leader = inner.metadata.leader();
            let asked = inner.env.now();
            let answer = match leader {
                Some(leader) => inner.send_to(leader).await,
                None => None,
            };
            let is_heard = answer.is_some_and(|answer| inner.take_answer(&answer));
            if is_heard {
                *inner.answered.lock() = leader.map(|leader| (leader, asked));
            } else {
                inner.env.sleep(RETRY).await;
                // If a later heartbeat is in flight, that one handles the retry.
                if inner.heartbeats.load(Ordering::Relaxed) == number {
                    inner.heartbeat_now.notify_one();
                }
            }
        };
        self.spawn("heartbeat", sent);
    }

    async fn send_to(&self, leader: BrokerId) -> Option<HeartbeatAnswer> {
        let heartbeat = self.own_heartbeat();
        if leader == self.parties.me.broker {
            return Some(self.take_heartbeat(&heartbeat));
        }
        let peers = self.peers.as_ref()?;
        let timeout = ANSWER_TIMEOUT.min(self.timers.session_timeout / 2);
        let called = peers.call(leader, Service::LIVENESS, heartbeat.encode(), timeout);
        match called.await {
            Ok(body) => HeartbeatAnswer::decode(body)
                .inspect_err(
                    |error| tracing::warn!(%leader, %error, "malformed heartbeat response"),
                )
                .ok(),
            Err(error) => {
                tracing::debug!(%leader, %error, "broker heartbeat failed");
                None
            }
        }
    }

    fn own_heartbeat(&self) -> Heartbeat {
        let image = self.metadata.image();
        let me = self.parties.me;
        let now = self.env.now();
        let suspects = self.suspects.lock();
        let refused = suspects.refusing().map(|(member, at)| Suspect {
            member,
            ago_ms: u32::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u32::MAX),
        });
        Heartbeat {
            member: me,
            image: image.version,
            ready: self.parties.local.is_ready(),
            draining: image
                .brokers
                .get(&me.broker)
                .is_some_and(|broker| broker.draining),
            refused: refused.collect(),
        }
    }

    /// Processes the answer to a heartbeat, and returns whether the answer came from a controller.
    fn take_answer(&self, answer: &HeartbeatAnswer) -> bool {
        {
            let mut announced = self.announced.lock();
            *announced = (announced.1, answer.image);
        }
        self.announced_max.fetch_max(answer.image, Ordering::SeqCst);
        for roll in &answer.rolls {
            self.parties.local.roll(roll.clone());
        }
        answer.session != Session::NotController
    }

    /// Handles a heartbeat on the controller's side, and returns the answer.
    fn take_heartbeat(&self, heartbeat: &Heartbeat) -> HeartbeatAnswer {
        let answer = self
            .with_term(|term, now| term.heartbeat(heartbeat, now))
            .unwrap_or_else(|| self.empty_answer(Session::NotController));
        if answer.session == Session::Fenced || !heartbeat.refused.is_empty() {
            self.wake.notify_one();
        }
        answer
    }

    fn empty_answer(&self, session: Session) -> HeartbeatAnswer {
        HeartbeatAnswer {
            image: self.metadata.image().version,
            session,
            interval_ms: u32::try_from(self.interval.as_millis()).unwrap_or(u32::MAX),
            rolls: Vec::new(),
        }
    }
}
