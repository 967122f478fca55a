//! Handles the broker's results for a client's packets. Each rejection is counted and logged here.

use mainstem_broker::{PublishError, PublishTicket, Rejection};

use super::{Shell, convert};
use crate::{
    codec::{ReasonCode, Subscribe, packet::PacketType},
    machine::{InboundPublish, Receipt},
    shell::{
        end::{End, protocol_label},
        inbound::{Status, Stepped, Ticket},
    },
};

// === impl Shell ===

impl Shell<'_> {
    pub(super) fn stepped(&mut self, stepped: Stepped) {
        match stepped {
            Stepped::Published(Ok(ticket)) => self.enqueued(ticket),
            Stepped::Published(Err(error)) => self.not_enqueued(error),
            Stepped::Subscribed(subscribe, Ok(granted)) => {
                self.rejected_filters(&subscribe, &granted);
                self.suback(subscribe.packet_id, &granted);
            }
            Stepped::Unsubscribed(packet_id, Ok(existed)) => self.unsuback(packet_id, &existed),
            Stepped::Subscribed(_, Err(error)) | Stepped::Unsubscribed(_, Err(error)) => {
                self.failed(&error);
            }
        }
    }

    /// Handles the publishes at the front of the burst, which the broker has enqueued under
    /// `ticket`.
    pub(super) fn enqueued(&mut self, ticket: PublishTicket) {
        let count = ticket.count();
        let is_appended = ticket.is_appended();
        let mut ticket = Some(ticket);
        let mut now = None;

        for _ in 0..count {
            let Some((publish, began)) = self.inbound.pop_publish() else {
                break;
            };
            let Some(receipt) = publish.receipt else {
                let now = *now.get_or_insert_with(|| self.context.env.now());
                self.observe(&publish, now.saturating_sub(began), is_appended);
                continue;
            };
            self.inbound.wait_for(Ticket {
                receipt,
                publish,
                began,
                is_appended,
                status: ticket.take().map_or(Status::InSameAppend, Status::Pending),
            });
        }

        if let Some(ticket) = ticket {
            self.unacked.check(self.context, self.session.client_id());
            self.unacked.push(ticket);
        }
    }

    /// Answers a link's publish that is in flight behind a rejected one. The link sends it again.
    pub(super) fn turn_away(&mut self, receipt: Receipt) {
        let outcome = Err(ReasonCode::QUOTA_EXCEEDED);
        self.machine.published(receipt, outcome, &mut self.effects);
        self.carry_out();
    }

    /// Handles the broker's failure to enqueue the first publish of the burst.
    fn not_enqueued(&mut self, error: PublishError) {
        let Some((publish, began)) = self.inbound.pop_publish() else {
            return;
        };
        match (publish.receipt, error) {
            (Some(receipt), error @ PublishError::Transient(_)) => self.inbound.hold_back(Ticket {
                receipt,
                publish,
                began,
                is_appended: true,
                status: Status::Done(Err(error)),
            }),
            (None, error @ PublishError::Transient(_)) => {
                let mqtt = self.context.broker.mqtt();
                mqtt.report_shed(self.session.client_id(), 1, &error);
            }
            (receipt, PublishError::Rejected(rejection)) => {
                self.rejected(rejection, &publish);
                if let Some(receipt) = receipt {
                    let outcome = self.outcome_of(rejection, &publish);
                    self.machine.published(receipt, outcome, &mut self.effects);
                    self.carry_out();
                }
            }
            (_, error) => self.failed(&error),
        }
    }

    pub(super) fn ticket(&mut self, ticket: &Ticket, result: Result<(), PublishError>) {
        let outcome = match result {
            Ok(()) => {
                let elapsed = self.deadlines.now.saturating_sub(ticket.began);
                self.observe(&ticket.publish, elapsed, ticket.is_appended);
                Ok(())
            }
            Err(PublishError::Rejected(rejection)) => {
                self.rejected(rejection, &ticket.publish);
                self.outcome_of(rejection, &ticket.publish)
            }
            Err(error) => return self.failed(&error),
        };
        self.machine
            .published(ticket.receipt, outcome, &mut self.effects);
        self.carry_out();
    }

    fn observe(&self, publish: &InboundPublish, elapsed: std::time::Duration, is_appended: bool) {
        let metrics = &self.context.metrics;
        metrics.published(convert::qos_up(publish.qos), elapsed);
        if is_appended {
            metrics.produced(publish.payload.len());
            self.session
                .count_published(publish.payload.len(), self.deadlines.now);
        }
    }

    /// Ends the connection because a call to the broker has failed.
    pub(super) fn failed(&mut self, error: &PublishError) {
        let end = match error {
            PublishError::Fenced => End::TakenOver,
            PublishError::Transient(_) | PublishError::Rejected(_) => End::Unavailable,
        };
        self.end_because(end, error);
    }

    /// Returns the result that the client is told for a rejected publish.
    pub(super) fn outcome_of(
        &self,
        rejection: Rejection,
        publish: &InboundPublish,
    ) -> Result<(), ReasonCode> {
        let topic = publish.topic.as_str();
        if self.session.hides_rejection(rejection, topic) {
            Ok(())
        } else {
            Err(ReasonCode(rejection as u8))
        }
    }

    pub(super) fn rejected(&mut self, rejection: Rejection, publish: &InboundPublish) {
        self.inbound.note_rejection(publish);

        let reason = rejection.label();
        let topic = publish.topic.as_str();
        self.session
            .note_rejected_publish(rejection, topic, convert::qos_up(publish.qos));
        self.context
            .metrics
            .rejected(PacketType::Publish, reason, 1);
        tracing::warn!(
            client_id = %self.session.client_id(),
            reason,
            topic,
            payload_bytes = publish.payload.len(),
            "rejected mqtt publish"
        );
    }

    /// Counts the rejected filters of a SUBSCRIBE, and logs one line for each reason, with the
    /// first affected filter.
    fn rejected_filters(
        &self,
        subscribe: &Subscribe,
        granted: &[Result<mainstem_broker::QoS, u8>],
    ) {
        let mut counts = std::collections::BTreeMap::new();
        for (asked, granted) in subscribe.subscriptions.iter().zip(granted) {
            if let Err(code) = granted {
                let reason = protocol_label(ReasonCode(*code));
                counts.entry(reason).or_insert((asked.filter.as_str(), 0)).1 += 1;
            }
        }
        for (reason, (filter, filters)) in counts {
            let metrics = &self.context.metrics;
            metrics.rejected(PacketType::Subscribe, reason, filters);
            tracing::warn!(
                client_id = %self.session.client_id(),
                reason,
                filter,
                filters,
                "rejected mqtt subscription"
            );
        }
    }
}
