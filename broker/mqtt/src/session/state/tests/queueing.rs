//! Plays the dispatchers, the reads of the log and the shared subscription, which fill the queues.

use std::{ops::Range, sync::Arc, time::Duration};

use mainstem_broker_mapping::{Message, QoS};
use mainstem_record::{Offset, PartitionId};

use super::{
    fixtures::{Record, caller, other_delivery, partition, time, topic_of},
    model::{MessageId, Source},
    world::World,
};
use crate::session::inbox::{
    MatchedRange, ReadJob, ReadPurpose,
    delivery::{Delivery, Origin},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// The read returns at most this many records.
    Records(i64),
    /// The log no longer has the first record.
    Gap,
    Failed,
}

fn source_of(job: &ReadJob, id: PartitionId) -> Source {
    match job.stream {
        Some(_) => Source::Replay,
        None => Source::Plain(topic_of(id)),
    }
}

impl World<'_> {
    pub(super) fn append(&mut self, topic: usize, records: Vec<Record>) {
        for record in records {
            let offset = self.log_end(topic).0;
            if record.qos > QoS::AtMostOnce && !record.is_expired {
                self.model.publish(topic, offset);
                self.store.model.publish(topic, offset);
            }
            self.logs[topic].push(record);
        }
        self.tails[topic].set_known_end(self.log_end(topic));
    }

    fn message(&self, topic: usize, offset: Offset) -> Arc<Message> {
        self.logs[topic][offset.0 as usize].message(format!("t{topic}/{}", offset.0 % 2))
    }

    fn matches(&self, source: Source, range: Range<Offset>) -> Vec<Delivery> {
        let subscription = self.subscription(source);
        let id = partition(source.topic());
        let offsets = (range.start.0..range.end.0).map(Offset);
        offsets
            .filter(|at| source == Source::Replay || subscription.covers(id, *at))
            .map(|at| subscription.delivery(self.message(source.topic(), at), id, at))
            .collect()
    }

    pub(super) fn dispatch(&mut self, topic: usize) {
        let tail = &self.tails[topic];
        let end = self.log_end(topic);
        let (wakeup, _woken) = tokio::sync::mpsc::channel(1);
        tail.begin(end);
        for source in self
            .model
            .subscribed
            .iter()
            .filter(|source| source.topic() == topic)
        {
            let mut deliveries = self.matches(*source, tail.done()..end);
            if !deliveries.is_empty() {
                self.state
                    .queue_live(&self.image, tail, &mut deliveries, &wakeup);
            }
        }
        tail.finish(end);
    }

    /// Ends the oldest read. Any other inputs may have arrived since that read began.
    pub(super) fn finish_read(&mut self, outcome: ReadOutcome) {
        let Some(job) = self.reads.pop_front() else {
            return;
        };
        let count = match outcome {
            ReadOutcome::Records(count) => count,
            ReadOutcome::Gap => 1,
            ReadOutcome::Failed => {
                return self
                    .state
                    .end_read(job, Some(self.now + Duration::from_secs(1)));
            }
        };
        let is_gap = outcome == ReadOutcome::Gap;
        if let ReadPurpose::Reload(records) = &job.purpose {
            for &(id, offset) in records.iter().take(count as usize) {
                let message = (!is_gap).then(|| self.message(topic_of(id), offset));
                if !self.state.reload(job.stream, (id, offset), message) {
                    break;
                }
                if is_gap {
                    self.model.make_optional(source_of(&job, id).at(offset.0));
                }
            }
        } else if job.matcher.is_current(&self.state) {
            return self.finish_match(job, count, is_gap);
        }
        self.state.end_read(job, None);
    }

    fn finish_match(&mut self, job: ReadJob, count: i64, is_gap: bool) {
        let request = job.purpose.request();
        let source = source_of(&job, request.partition);
        let end = Offset(request.from.0 + count).min(self.log_end(source.topic()));
        let mut read = MatchedRange {
            partition: request.partition,
            range: request.from..end,
            deliveries: self.matches(source, request.from..end),
        };
        if is_gap {
            read.deliveries.clear();
            self.model.make_optional(source.at(request.from.0));
        }
        if matches!(job.purpose, ReadPurpose::Count(_)) {
            self.state.count_read(&read, &time());
            return self.state.end_read(job, None);
        }
        let is_empty = read.deliveries.is_empty();
        self.state
            .queue_read(&self.image, job.stream, read, &time());
        if is_empty {
            self.reads
                .extend(self.state.continue_read(job, &self.image, self.now));
        } else {
            self.state.end_read(job, None);
        }
    }

    /// The shared subscription assigns a new record to the session.
    pub(super) fn assign(&mut self, qos: QoS) {
        let member = &self.services.member;
        let offset = self.next_number().into();
        if self
            .state
            .queue(other_delivery(Origin::Shared(member.clone()), qos, offset))
        {
            self.model.due.insert(Source::Shared.at(offset));
        }
        self.state.note_uncredited(member);
    }

    /// The session loses its right to the group, or the group takes its queued records back.
    pub(super) fn withdraw_shared(&mut self, is_denied: bool) {
        let is_queued = |id: &MessageId| {
            id.source == Source::Shared
                && self
                    .handed
                    .iter()
                    .all(|delivery| MessageId::of(&delivery.token) != *id)
        };
        let queued: Vec<_> = self.model.due.extract_if(.., is_queued).collect();
        let before = self.state.inbox().queued();
        if is_denied {
            let rules = &self.services.rules;
            let returned = self.state.end_regrant(rules, &rules.compile(&caller()));
            let returned = returned.iter().map(|(.., at)| Source::Shared.at(at.0));
            assert_eq!(Vec::from_iter(returned), queued);
        } else {
            assert!(self.state.discard_shared(&self.services.member).is_empty());
        }
        assert_eq!(self.state.inbox().queued(), before - queued.len());
    }

    pub(super) fn broadcast(&mut self) {
        let delivery = other_delivery(Origin::Retained(None), QoS::AtMostOnce, 0);
        assert!(self.state.queue_broadcast(delivery));
    }
}
