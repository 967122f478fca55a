//! Performs the effects of the leaders' state machines, and drives their timers.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_metadata::{BeginSeal, Broker, Image};
use mainstem_record::{Member, PartitionId};

use super::{Host, Hosted};
use crate::machine::{is_live, leader::LeaderEffect, placement::sound_needed};

/// The interval at which leaders check their timers.
const TICK: Duration = Duration::from_millis(100);

// === impl Host ===

impl Host {
    /// Carries out one effect.
    pub(super) fn act(&self, hosted: &Hosted, effect: LeaderEffect) {
        let id = hosted.id();
        match effect {
            LeaderEffect::Exposed(hw) => hosted.log().set_high_watermark(hw),
            LeaderEffect::AlterIsr(proposal) => self.inner.proposals.alter_isr(id, proposal),
            LeaderEffect::Seal(proposal) => self.inner.proposals.seal(id, proposal),
            // Reconciliation thaws the log.
            LeaderEffect::Thawed => self.schedule_reconcile(id),
            LeaderEffect::FrozenTooLong => self.give_up_leading(hosted),
            LeaderEffect::Unhealthy(member) => self.replace(hosted, member),
            LeaderEffect::ShorterThanAcked(member) => {
                tracing::error!(
                    partition = %self.partition_name(id), %member,
                    "replica lost records that it had acknowledged as flushed; it copies them again"
                );
            }
            LeaderEffect::Stopped => {
                hosted.set_led(None);
                self.schedule_reconcile(id);
            }
        }
    }

    /// Handles a segment that has been frozen for too long (R30, R21). The waiting appends fail
    /// with an unknown outcome, and the controller seals the segment.
    fn give_up_leading(&self, hosted: &Hosted) {
        let id = hosted.id();
        let seal = {
            let mut state = hosted.state.lock();
            // With a single replica no other broker can take over, so rejecting the waiting appends
            // would not help.
            let seal = state
                .replica
                .as_ref()
                .filter(|replica| replica.segment().replicas.len() > 1)
                .map(|replica| BeginSeal {
                    partition: id,
                    segment: replica.segment().id,
                    version: replica.segment().version,
                });
            state.seal_timed_out = seal.as_ref().map(|seal| seal.segment);
            seal
        };

        tracing::warn!(
            partition = %self.partition_name(id), asks = seal.is_some(),
            "planned segment seal timed out"
        );
        if let Some(seal) = seal {
            self.inner.proposals.begin_seal(seal);
        }
        self.schedule_reconcile(id);
    }

    /// Handles an ISR member that receives batches but acknowledges nothing. If a spare broker
    /// exists, the segment is rolled to other replicas. Otherwise the segment continues without the
    /// member until the member has caught up.
    fn replace(&self, hosted: &Hosted, member: Member) {
        let id = hosted.id();
        tracing::warn!(
            partition = %self.partition_name(id), %member,
            "in-sync replica has stopped acknowledging records"
        );

        let (segment, replicas) = {
            let state = hosted.state.lock();
            let Some(replica) = &state.replica else {
                return;
            };
            (replica.segment().id, replica.segment().replicas.clone())
        };
        let healthy = self.inner.placer.healthy();
        if healthy
            .keys()
            .all(|candidate| replicas.contains(&candidate.broker))
        {
            return;
        }

        let host = self.clone();
        self.spawn("replace replica", async move {
            // The ISR shrinks first, and the seal must not block that change.
            host.inner.env.sleep(host.inner.seal_backoff).await;
            let succession = super::roll::Succession {
                avoid: [member.broker].into(),
                ..Default::default()
            };
            if let Err(error) = host.roll(id, segment, &succession).await {
                tracing::debug!(
                    partition = %host.partition_name(id), %error,
                    "failed to roll segment to replace a slow replica"
                );
            }
        });
    }

    /// Passes the new ends to the state machines of leaders whose logs have moved.
    pub(super) async fn follow_ends(&self) {
        loop {
            for id in self.inner.moved.next().await {
                if let Some(hosted) = self.hosted(id) {
                    self.look_at_ends(&hosted);
                }
            }
        }
    }

    fn look_at_ends(&self, hosted: &Arc<Hosted>) {
        if let Some(segment) = hosted.open_segment() {
            hosted.feed(self, segment, |_, _| ((), Vec::new()));
        }
    }

    /// Fires [`Host::changes`], because the partitions that this node may serve have changed.
    pub(crate) fn note_change(&self) {
        self.inner.changes.send_modify(|count| *count += 1);
    }

    // === the clock ===

    /// Has a partition ticked until its state machine has no deadline any more.
    pub(super) fn add_ticking(&self, id: PartitionId) {
        self.inner.ticking.lock().insert(id);
        self.inner.ticks.notify_one();
    }

    /// Ticks all state machines that have deadlines. Sleeps while there are none.
    ///
    /// A leader at rest must still add a follower that is live again, and remove one that has a
    /// fault. So it is ticked once whenever the brokers change, and during a fault also whenever its
    /// partition changes.
    pub(super) async fn tick(&self) {
        let mut images = self.metadata().changes();
        let reconciled = self.watch();
        let mut changed = BTreeSet::new();
        let mut brokers = self.image().brokers.clone();

        loop {
            images.borrow_and_update();
            changed.append(&mut reconciled.take());
            let image = self.image();

            let mut ids = self.inner.ticking.lock().clone();
            if image.brokers != brokers {
                brokers = image.brokers.clone();
                let all = self.all();
                let leading = all.iter().filter(|hosted| hosted.state.lock().is_watched());
                ids.extend(leading.map(|hosted| hosted.id()));
            } else if image.brokers.values().any(Broker::has_fault) {
                ids.append(&mut changed);
            }
            changed.clear();

            if ids.is_empty() {
                tokio::select! {
                    biased;
                    () = self.inner.ticks.notified() => {}
                    Ok(()) = images.changed() => {}
                    next = reconciled.next() => changed = next,
                }
                continue;
            }

            for id in ids {
                self.tick_one(id, &image);
                self.remove_ticking_if_at_rest(id);
            }
            self.inner.env.sleep(TICK).await;
        }
    }

    fn remove_ticking_if_at_rest(&self, id: PartitionId) {
        let mut ticking = self.inner.ticking.lock();
        // The partition is looked up under the lock, because it may have been opened anew.
        let hosted = self.hosted(id);
        if !hosted.is_some_and(|hosted| hosted.state.lock().keeps_ticking()) {
            ticking.remove(&id);
        }
    }

    fn tick_one(&self, id: PartitionId, image: &Image) {
        let Some(hosted) = self.hosted(id) else {
            return;
        };

        if let Some(segment) = hosted.open_segment() {
            hosted.feed(self, segment, |replica, now| {
                let isr = replica.segment().isr.iter().copied();
                let has_fault = |member: &Member| image.has_fault(member.broker);
                let sound = isr.clone().filter(|member| !has_fault(member)).count();
                let min_insync = replica.segment().min_insync;
                // A follower that has a fault holds back the high watermark, and so also the roll
                // that replaces the follower.
                let is_unwanted = |member: &Member| {
                    has_fault(member) && sound >= sound_needed(image, member.broker, min_insync)
                };
                let unwanted = isr.filter(|member| *member != self.me()).find(is_unwanted);

                let Some(leader) = replica.leader_mut() else {
                    return ((), Vec::new());
                };
                let mut effects = leader.tick(now, |member| {
                    is_live(image, member) && !is_unwanted(&member)
                });
                if let Some(member) = unwanted
                    && leader.may_append()
                {
                    effects.extend(leader.shrink(member, now));
                }
                ((), effects)
            });
        }
    }
}
