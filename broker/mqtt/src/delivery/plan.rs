//! Who gets what of one read of a dispatcher.
//!
//! With many subscribers the deliveries of one read would take far more memory than its records. So
//! a read is handed over in rounds, and the dispatcher lets the connections that it has woken run
//! before it gives them more. It never waits for a client.

use std::{collections::HashMap, sync::Arc};

use mainstem_broker_mapping::Message;
use mainstem_env::Env;
use mainstem_record::PartitionId;
use tokio::sync::mpsc;

use super::{Scanned, Target, Token};
use crate::{
    Delivery,
    hub::Hub,
    limits::{ROUND_DELIVERIES, WAKEUP_WAIT},
    session::{SessionEntry, Subscription},
    share::{Candidate, Group},
};

/// Lists of deliveries that are kept for the next read.
const SPARE_LISTS_MAX: usize = 64;

/// The place of a session that reads the records itself.
const BEHIND: usize = usize::MAX;

/// Who gets what. Kept between reads, so that its memory is.
#[derive(Default)]
pub(super) struct Plan {
    places: HashMap<u64, usize>,
    sessions: Vec<(Arc<SessionEntry>, Vec<Delivery>)>,
    groups: Vec<(Arc<Group>, Vec<Candidate>)>,
    spare: Vec<Vec<Delivery>>,
    /// The deliveries in `sessions`.
    planned: usize,
    woken: Woken,
}

/// Held by a connection that a dispatcher has woken, until it runs.
pub(crate) type Wakeup = mpsc::Sender<()>;

/// The connections that were woken since the dispatcher last waited for them.
struct Woken {
    /// What was handed over in that time.
    deliveries: usize,
    wakeup: Wakeup,
    /// Nothing is sent: it closes when the last [`Wakeup`] is dropped.
    all_ran: mpsc::Receiver<()>,
}

impl Default for Woken {
    fn default() -> Self {
        let (wakeup, all_ran) = mpsc::channel(1);
        Self {
            deliveries: 0,
            wakeup,
            all_ran,
        }
    }
}

/// The record that is being matched: its message is made for the first who gets it.
pub(super) struct MatchedRecord<'a> {
    pub(super) scanned: &'a Scanned<'a>,
    pub(super) partition: PartitionId,
    pub(super) message: Option<Arc<Message>>,
}

// === impl MatchedRecord ===

impl MatchedRecord<'_> {
    fn message(&mut self, subscriber: &str) -> Arc<Message> {
        let scanned = self.scanned;
        self.message
            .get_or_insert_with(|| Arc::new(scanned.message(subscriber)))
            .clone()
    }

    fn is_from(&self, client_id: &str) -> bool {
        self.scanned.view.publisher() == Some(client_id.as_bytes())
    }
}

// === impl Plan ===

impl Plan {
    /// A filter matches the current record.
    pub(super) fn add(&mut self, target: &Target, current: &mut MatchedRecord<'_>) {
        match target {
            Target::Session(entry, subscription) => self.add_session(entry, subscription, current),
            Target::Group(group) => self.add_group(group, current),
        }
    }

    fn add_session(
        &mut self,
        entry: &Arc<SessionEntry>,
        subscription: &Subscription,
        current: &mut MatchedRecord<'_>,
    ) {
        let offset = current.scanned.offset;
        if !subscription.includes(current.partition, current.scanned) {
            return;
        }
        let options = &subscription.options;
        if options.no_local && current.is_from(&entry.client_id) {
            return;
        }
        let Some(place) = self.place_of(entry, subscription, current.partition) else {
            return;
        };
        // Even if it has expired: whether it is this session's to drop and count, and not that of its
        // catching up, only its queue knows.
        let message = current.message(&entry.client_id);
        let deliveries = &mut self.sessions[place].1;
        match deliveries.last_mut() {
            // A session gets a record once, so a presence record not also under its alias.
            Some(last) if last.token.offset == offset => {
                if Arc::ptr_eq(&last.message, &message) {
                    last.merge(subscription);
                }
            }
            _ => {
                let token = Token {
                    origin: subscription.origin(),
                    partition: current.partition,
                    offset,
                };
                deliveries.push(Delivery::new(message, options, token));
                self.planned += 1;
            }
        }
    }

    /// The place in `sessions` for a subscription's deliveries; a replay has its own. `None` if its
    /// feed is behind: that goes live only above all that the dispatcher has begun.
    fn place_of(
        &mut self,
        entry: &Arc<SessionEntry>,
        subscription: &Subscription,
        partition: PartitionId,
    ) -> Option<usize> {
        let replay = subscription.replay_number();
        let place = self.places.entry(replay.unwrap_or(entry.number));
        let place = *place.or_insert_with(|| {
            if entry.state.lock().inbox.is_behind((replay, partition)) {
                return BEHIND;
            }
            let deliveries = self.spare.pop().unwrap_or_default();
            self.sessions.push((entry.clone(), deliveries));
            self.sessions.len() - 1
        });
        (place != BEHIND).then_some(place)
    }

    fn add_group(&mut self, group: &Arc<Group>, current: &mut MatchedRecord<'_>) {
        let message = current.message(&group.name);
        let groups = &mut self.groups;
        let place = *self.places.entry(group.number).or_insert_with(|| {
            groups.push((group.clone(), Vec::new()));
            groups.len() - 1
        });
        let candidate = Candidate::new(current.scanned, message, group.strategy);
        groups[place].1.push(candidate);
    }

    /// Whether it is time to hand over what is planned.
    pub(super) fn is_full(&self) -> bool {
        self.planned >= ROUND_DELIVERIES
    }

    /// After a round's worth of deliveries, waits until the connections that they woke have run.
    pub(super) async fn pace(&mut self, env: &Env) {
        if self.woken.deliveries >= ROUND_DELIVERIES {
            let Woken {
                wakeup,
                mut all_ran,
                ..
            } = std::mem::take(&mut self.woken);
            drop(wakeup);
            // After the timeout their queues grow, within their limits.
            let _ = env.timeout(WAKEUP_WAIT, all_ran.recv()).await;
        }
    }

    /// Hands everything over: each session is locked once and woken once.
    pub(super) fn flush(&mut self, hub: &Hub, partition: PartitionId) {
        self.places.clear();
        let image = hub.core.image();
        self.woken.deliveries += std::mem::take(&mut self.planned);
        for (entry, mut deliveries) in self.sessions.drain(..) {
            let mut state = entry.state.lock();
            let is_held = state.inbox.hold(&image, &deliveries);
            if state.inbox.push_live(partition, &mut deliveries).wake || is_held {
                state.inbox.woken_by(&self.woken.wakeup);
                drop(state);
                entry.notify.notify_one();
            }
            if self.spare.len() < SPARE_LISTS_MAX {
                self.spare.push(deliveries);
            }
        }
        for (group, candidates) in self.groups.drain(..) {
            group.push_live(hub, &image, partition, candidates);
        }
    }
}
