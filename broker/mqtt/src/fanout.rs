//! Matches the records of a dispatcher against the subscriptions of sessions and of shared groups.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_core::routing::Omitted;
use mainstem_broker_follower::TailPosition;
use mainstem_broker_mqtt_base::scan::{Payloads, Scan, Scanned, scan};
use mainstem_log::Chunk;
use mainstem_metadata::Image;
use mainstem_record::Offset;

use crate::{
    delivery::{Fanout, MatchedRecord, Round, Wakeup},
    limits::ROUND_RECORDS_MIN,
    session::plan::{SessionPlan, SessionTrie},
    share::following::{GroupPlan, GroupTrie},
    trie::Scratch,
};

/// The topic filters that this node's dispatchers match new records against: those of the online
/// MQTT sessions, and of the shared subscriptions that this node coordinates.
#[derive(Clone, Default)]
pub(crate) struct Subscribers {
    pub(crate) sessions: Arc<SessionTrie>,
    pub(crate) groups: Arc<GroupTrie>,
}

/// The buffers in which one dispatcher collects the deliveries to sessions and shared
/// subscriptions. The dispatcher reuses the buffers for every batch of records.
struct Plans {
    subscribers: Subscribers,
    topic: String,
    scratch: Scratch,
    sessions: SessionPlan,
    groups: GroupPlan,
}

impl Fanout for Subscribers {
    fn new_round(&self) -> Box<dyn Round> {
        Box::new(Plans {
            subscribers: self.clone(),
            topic: String::new(),
            scratch: Scratch::default(),
            sessions: SessionPlan::default(),
            groups: GroupPlan::default(),
        })
    }
}

impl Round for Plans {
    fn plan(
        &mut self,
        how: &Scan<'_>,
        chunk: &Chunk,
        omitted: Option<&Omitted>,
        from: Offset,
    ) -> Option<Offset> {
        let sessions = self.subscribers.sessions.read();
        let groups = self.subscribers.groups.read();
        // I-MQTT-14: no filter can be added between this check and the last match.
        if omitted.is_some_and(|omitted| !how.core.routing.wants_none_of(how.partition, omitted)) {
            return None;
        }

        let mut reached = chunk.next;
        let mut records = 0;
        let mut payloads = Payloads::scattered();
        scan(how, chunk, from, &mut self.topic, |scanned| {
            if records >= ROUND_RECORDS_MIN && self.sessions.is_full() {
                reached = scanned.offset;
                return ControlFlow::Break(());
            }
            records += 1;

            let mut add = |scanned: &Scanned<'_>| {
                let mut record = MatchedRecord::new(scanned, &mut payloads);
                sessions.for_each_match(scanned.topic, &mut self.scratch, |subscriber| {
                    self.sessions.add(subscriber, how.partition, &mut record);
                });
                if !groups.is_empty() {
                    groups.for_each_match(scanned.topic, &mut self.scratch, |group| {
                        self.groups.add(group, &mut record);
                    });
                }
            };
            add(scanned);
            if let Some(alias) = scanned.alias() {
                add(&scanned.named(&alias));
            }
            ControlFlow::Continue(())
        });

        Some(reached)
    }

    fn hand_over(&mut self, image: &Image, tail: &TailPosition, wakeup: &Wakeup) -> usize {
        let deliveries = self.sessions.hand_over(image, tail, wakeup);
        self.groups.hand_over(image, tail);
        deliveries
    }
}
