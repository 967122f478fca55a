//! What the broker has answered to a client's packets. Each rejection is counted and logged here.

use mainstem_broker::{PublishError, Rejection};

use super::{Shell, convert};
use crate::{
    codec::{ReasonCode, Subscribe, packet::PacketType},
    machine::InboundPublish,
    shell::{
        end::{End, protocol_label},
        inbound::{Status, Stepped, Ticket},
    },
};

// === impl Shell ===

impl Shell<'_> {
    pub(super) fn stepped(&mut self, stepped: Stepped) {
        match stepped {
            Stepped::Published {
                publish,
                began,
                result,
            } => match (publish.receipt, result) {
                (Some(receipt), Ok(ticket)) => self.inbound.wait_for(Ticket {
                    receipt,
                    publish,
                    began,
                    is_appended: ticket.is_appended(),
                    status: Status::Pending(ticket),
                }),
                (Some(receipt), Err(error @ PublishError::Transient(_))) => {
                    self.inbound.hold_back(Ticket {
                        receipt,
                        publish,
                        began,
                        is_appended: true,
                        status: Status::Done(Err(error)),
                    });
                }
                (Some(receipt), Err(PublishError::Rejected(rejection))) => {
                    self.rejected(rejection, Some(&publish));
                    let rejected = Err(rejection_code(rejection));
                    self.machine.published(receipt, rejected, &mut self.effects);
                    self.carry_out();
                }
                (None, Ok(ticket)) => {
                    self.observe(&publish, began, ticket.is_appended());
                    self.unacked.check(self.context, self.session.client_id());
                    self.unacked.push(ticket);
                }
                (None, Err(PublishError::Rejected(rejection))) => {
                    self.rejected(rejection, Some(&publish));
                }
                (None, Err(error @ PublishError::Transient(_))) => {
                    let mqtt = self.context.broker.mqtt();
                    mqtt.report_shed(self.session.client_id(), &error);
                }
                (_, Err(error)) => self.failed(&error),
            },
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

    pub(super) fn ticket(&mut self, ticket: &Ticket<'_>, result: Result<(), PublishError>) {
        let outcome = match result {
            Ok(()) => {
                self.observe(&ticket.publish, ticket.began, ticket.is_appended);
                Ok(())
            }
            Err(PublishError::Rejected(rejection)) => {
                self.rejected(rejection, Some(&ticket.publish));
                Err(rejection_code(rejection))
            }
            Err(error) => return self.failed(&error),
        };
        self.machine
            .published(ticket.receipt, outcome, &mut self.effects);
        self.carry_out();
    }

    fn observe(&self, publish: &InboundPublish, began: std::time::Duration, is_appended: bool) {
        let elapsed = self.context.env.now().saturating_sub(began);
        let metrics = &self.context.metrics;
        metrics.published(convert::qos_up(publish.qos), elapsed);
        if is_appended {
            metrics.produced(publish.payload.len());
        }
    }

    /// The broker could not do what had to be done.
    pub(super) fn failed(&mut self, error: &PublishError) {
        let end = match error {
            PublishError::Fenced => End::TakenOver,
            PublishError::Transient(_) | PublishError::Rejected(_) => End::Unavailable,
        };
        self.end_because(end, error);
    }

    pub(super) fn rejected(&self, rejection: Rejection, publish: Option<&InboundPublish>) {
        let reason = rejection.label();
        self.context
            .metrics
            .rejected(PacketType::Publish, reason, 1);
        tracing::warn!(
            client_id = %self.session.client_id(),
            reason,
            topic = publish.map(|publish| publish.topic.as_str()),
            payload_bytes = publish.map(|publish| publish.payload.len()),
            "rejected mqtt publish"
        );
    }

    /// One line for each reason, with the first of the packet's filters that it concerns.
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

/// PUBACK and PUBREC have no 0x95 (tables 3-4 and 3-5): a limit is exceeded is what is left to say.
fn rejection_code(rejection: Rejection) -> ReasonCode {
    match rejection {
        Rejection::TooLarge => ReasonCode::QUOTA_EXCEEDED,
        other => ReasonCode(other as u8),
    }
}
