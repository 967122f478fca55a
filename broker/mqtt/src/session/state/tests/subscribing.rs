//! Plays the services that change the subscriptions, follow topics and walk retained messages.

use std::sync::Arc;

use mainstem_broker_follower::{Begin, StartAt, TopicTails};
use mainstem_broker_mapping::{QoS, replay::ReplayStart};
use mainstem_record::Offset;

use super::{
    fixtures::{CLIENT, OPTIONS, OTHER_TOPIC, Record, other_delivery, partition},
    model::Source,
    sending::TakeOutcome,
    world::World,
};
use crate::{
    delivery::InProgress,
    session::{
        inbox::delivery::Origin,
        retained::{phase::Phase, stages::WalkEvent},
        state::{encode, subscription::Subscription},
    },
};

/// The number of retained messages that each new subscription finds.
const RETAINED_COUNT: i64 = 5;

/// The outcome of a SUBSCRIBE's wait for the retained index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetainedJoin {
    Unwanted,
    InTime,
    Late,
}

impl World<'_> {
    pub(super) fn add_subscription(&mut self, source: Source) -> Arc<Subscription> {
        let topic = source.topic();
        let is_replay = source == Source::Replay;
        let mut starts = vec![(partition(topic), self.log_end(topic))];
        // Only a subscription with many starts drops them while the session is online.
        starts.extend((1..5).map(|extra| (partition(OTHER_TOPIC + extra), Offset::ZERO)));
        let start = ReplayStart {
            number: self.next_number().into(),
            from_ms: i64::MIN,
        };
        let subscription = Subscription {
            full: source.filter().into(),
            filter: Source::Plain(topic).filter().into(),
            narrowed: None,
            group: None,
            replay: is_replay.then(|| Arc::new(start)),
            options: OPTIONS,
            starts: self.state.share_starts(starts.into()),
            in_progress: InProgress::default(),
            has_stale_record: false,
        };
        let bytes = self.state.total_cost(CLIENT) + subscription.cost(CLIENT);
        let slot = is_replay.then(|| self.gate.admit().unwrap());
        let (added, _) = self.state.subscribe(subscription, bytes, slot);
        self.store.put(encode::subscription(CLIENT, &added));
        self.model.subscribed.insert(source);
        for (offset, record) in (0..).zip(&self.logs[topic]) {
            if is_replay && record.qos > QoS::AtMostOnce && !record.is_expired {
                self.model.due.insert(source.at(offset));
            }
        }
        added
    }

    pub(super) fn subscribe(&mut self, source: Source, join: RetainedJoin) {
        if self.model.subscribed.contains(&source) {
            // A repeated SUBSCRIBE replaces the subscription, and does not interrupt delivery.
            let same = Subscription::clone(&self.subscription(source));
            let bytes = self.state.total_cost(CLIENT);
            let all = self.state.subscriptions().values();
            assert_eq!(bytes, all.map(|one| one.cost(CLIENT)).sum::<usize>());
            assert!(self.state.subscribe(same, bytes, None).1.is_some());
            return;
        }
        assert!(self.state.begin_subscribe().is_some());
        let added = self.add_subscription(source);
        self.follow(source, StartAt::Left);
        if source == Source::Plain(0) && join != RetainedJoin::Unwanted {
            let wanted = [(added.clone(), true)];
            let cut = (join == RetainedJoin::Late).then(|| self.services.cut.clone());
            self.state.begin_join(&wanted, true);
            self.state.end_join(&wanted, vec![false], cut);
            self.joining = Some(added);
            self.unwalked = self.unwalked.end..self.unwalked.end + RETAINED_COUNT;
            self.model
                .due
                .extend(self.unwalked.clone().map(|at| Source::Retained.at(at)));
        }
        self.state.end_subscribe();
        self.checkpoint();
    }

    pub(super) fn unsubscribe(&mut self, source: Source) {
        let removed = self.state.unsubscribe(CLIENT, &source.filter());
        assert_eq!(removed.is_some(), self.model.subscribed.remove(&source));
        let Some(removed) = removed else { return };
        if source == Source::Replay {
            // The model cannot tell the messages of this replay from those of the next.
            self.send(false, TakeOutcome::Granted);
            self.model.withdraw(source);
        } else {
            let id = partition(source.topic());
            self.state.forget_topics(&[id.topic]);
            assert_eq!(self.state.inbox().follower().position(id), None);
            self.model.make_all_optional(source);
        }
        if source == Source::Plain(0) {
            self.model.make_all_optional(Source::Retained);
        }
        self.store
            .records
            .remove(&encode::subscription(CLIENT, &removed).key);
        self.checkpoint();
    }

    pub(super) fn topic_tails(&self, topic: usize) -> Arc<TopicTails> {
        let tails = vec![Some(self.tails[topic].clone())];
        Arc::new(TopicTails::new(partition(topic).topic, tails, ()))
    }

    pub(super) fn follow(&mut self, source: Source, start: StartAt) {
        let subscription = self.subscription(source);
        let tails = self.topic_tails(source.topic());
        let end = self.log_end(source.topic());
        self.state.follow(
            subscription.replay_number(),
            &tails,
            start,
            |_, id, parked, _| {
                Some(match source {
                    Source::Replay => Begin {
                        next: parked.unwrap_or(Offset::ZERO),
                        online_from: Offset::ZERO,
                    },
                    _ => Begin {
                        next: parked.or_else(|| subscription.start(id))?,
                        online_from: end,
                    },
                })
            },
        );
    }

    /// A topic is deleted, and the client then ends its subscriptions to the topic.
    pub(super) fn delete_topic(&mut self, topic: usize) {
        let id = partition(topic);
        // The image has no topic, so a topic that is closed counts as deleted.
        self.state
            .close_topics(&self.image, |other| other != id.topic);
        let record = self.state.outbound_record();
        let replays = record.replays.iter().flat_map(|replay| &replay.positions);
        assert!(replays.chain(&record.feeds).all(|feed| feed.0 != id));
        self.unsubscribe(Source::Plain(topic));
        if topic == Source::Replay.topic() {
            self.unsubscribe(Source::Replay);
        }
    }

    /// The ACLs deny a topic, and then grant the topic again.
    pub(super) fn skip_topic(&mut self, topic: usize) {
        let source = Source::Plain(topic);
        if !self.model.subscribed.contains(&source) {
            return;
        }
        let id = partition(topic);
        let end = self.log_end(topic);
        self.state.skip_topics(&[id.topic].into(), vec![(id, end)]);
        assert_eq!(self.state.inbox().follower().position(id), Some(end));
        self.model.make_all_optional(source);
        self.state.park_at([(id, end)]);
        self.state.regrant([self.subscription(source)]);
        self.follow(source, StartAt::Left);
    }

    /// Queues retained messages as far as they fit. The topic of each is its offset.
    pub(super) fn walk(&mut self, phase: &Phase) {
        for offset in self.unwalked.clone() {
            let qos = QoS::ExactlyOnce;
            let mut delivery = other_delivery(Origin::Retained(phase.walk_id()), qos, offset);
            delivery.message = Record::small(qos).message(offset.to_string());
            if !self.state.queue(delivery) {
                return self.state.advance_walk(WalkEvent::Stopped {
                    passed: &[],
                    must_wait: false,
                });
            }
            self.unwalked.start += 1;
        }
        self.state.advance_walk(WalkEvent::PassEnded);
    }

    pub(super) fn pause_walk(&mut self) {
        self.state.advance_walk(WalkEvent::Failed);
    }

    /// Continues an interrupted walk at the session's cursor.
    pub(super) fn restart_walk(&mut self) {
        let record = self.state.outbound_record();
        self.state
            .restart_retained(record.feeds.into_iter().collect());
        if let Some(cursor) = record.walks.first() {
            self.joining = Some(self.subscription(Source::Plain(0)));
            self.unwalked.start = match &cursor.after {
                Some(topic) => topic.parse::<i64>().unwrap() + 1,
                None => self.unwalked.end - RETAINED_COUNT,
            };
        }
    }
}
