//! Reports the state of outbound exchanges to the broker before the packets that depend on it are
//! written.
//!
//! One round of reports runs at a time: first the completed exchanges, then the messages that the
//! client has received, then the messages about to be sent. Changes during a round go into the next
//! one, so a slow disk makes rounds larger rather than more numerous. The order within a round
//! makes reuse of a packet identifier safe: the broker learns of the old exchange's end before the
//! new one's start.
//!
//! Only QoS 2 waits for the broker. All other reports are plain calls, and need no future.

use std::{
    collections::VecDeque,
    task::{Context as TaskContext, Poll},
};

use mainstem_broker::{Delivery, PublishError, Session};
use mainstem_env::BoxFuture;

use super::spare::SpareQueue;
use crate::{codec::PacketId, machine::SendPublish};

type Messages = VecDeque<SendPublish<Delivery>>;

/// The capacity for completed exchanges that an idle subscriber keeps.
const IDLE_COMPLETED_MAX: usize = 32;

thread_local! {
    static SPARE_MESSAGES: SpareQueue<SendPublish<Delivery>> = const { SpareQueue::new() };
}

/// The result of one round.
pub(crate) struct Round {
    /// The exchanges whose PUBREL may be sent.
    pub(crate) received: Vec<PacketId>,
    /// The exchanges to abandon, because the broker has withdrawn their messages.
    pub(crate) withdrawn: Vec<PacketId>,
    /// The messages that may be written.
    messages: Messages,
}

/// The messages and reports that have not reached the output or the broker. Allocated with the
/// first message.
#[derive(Default)]
pub(crate) struct Outbound<'s>(Option<Box<Queues<'s>>>);

#[derive(Default)]
struct Queues<'s> {
    completed: Vec<u16>,
    received: Vec<PacketId>,
    /// The messages whose identifiers the broker does not know yet.
    unannounced: Messages,
    /// The messages that may be written.
    ready: Messages,
    round: Option<BoxFuture<'s, Result<Round, PublishError>>>,
    /// Whether the round has messages.
    round_has_messages: bool,
    /// The memory of the messages. Withdrawn ones count until no message is left.
    message_bytes: usize,
}

// === impl Outbound ===

impl<'s> Outbound<'s> {
    fn queues(&mut self) -> &mut Queues<'s> {
        self.0.get_or_insert_default()
    }

    /// Makes room for `count` more messages.
    pub(crate) fn reserve(&mut self, count: usize) {
        let messages = &mut self.queues().unannounced;
        SPARE_MESSAGES.with(|spare| spare.lend(messages));
        messages.reserve(count);
    }

    pub(crate) fn deliver(&mut self, message: SendPublish<Delivery>) {
        let held = self.charge();
        let queues = self.queues();
        queues.message_bytes = held + message_bytes(&message);
        queues.unannounced.push_back(message);
    }

    /// The memory that the waiting messages take, without the payloads that are charged already.
    pub(crate) fn charge(&self) -> usize {
        match &self.0 {
            Some(queues) if !self.has_no_messages() => queues.message_bytes,
            _ => 0,
        }
    }

    pub(crate) fn received(&mut self, id: PacketId) {
        self.queues().received.push(id);
    }

    pub(crate) fn completed(&mut self, id: PacketId) {
        self.queues().completed.push(id.get());
    }

    /// Whether no message is on its way to the output. Only then may the broker be asked for more,
    /// because the broker treats earlier messages that were not announced to it as abandoned.
    pub(crate) fn has_no_messages(&self) -> bool {
        self.0.as_ref().is_none_or(|queues| {
            queues.unannounced.is_empty() && queues.ready.is_empty() && !queues.round_has_messages
        })
    }

    /// Whether there is nothing to tell the broker.
    pub(crate) fn is_settled(&self) -> bool {
        self.0.as_ref().is_none_or(|queues| {
            queues.round.is_none() && queues.completed.is_empty() && queues.received.is_empty()
        })
    }

    /// Whether there is nothing to tell the broker, and nothing to write.
    pub(crate) fn is_idle(&self) -> bool {
        self.has_no_messages() && self.is_settled()
    }

    /// The next message to write.
    pub(crate) fn pop_ready(&mut self) -> Option<SendPublish<Delivery>> {
        let queues = self.0.as_mut()?;
        let message = queues.ready.pop_front()?;
        queues.message_bytes -= message_bytes(&message);
        Some(message)
    }

    /// Whether a message waits to be written.
    pub(crate) fn has_ready(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|queues| !queues.ready.is_empty())
    }

    /// Makes the pending reports, and returns the result of a round that had to wait for the
    /// broker. The messages become ready once the broker knows them.
    pub(crate) fn poll_round(
        &mut self,
        task: &mut TaskContext<'_>,
        session: &'s Session,
    ) -> Option<Result<Round, PublishError>> {
        let queues = self.0.as_deref_mut()?;
        if queues.round.is_none()
            && let Err(error) = queues.start_round(session)
        {
            return Some(Err(error));
        }
        let Poll::Ready(result) = queues.round.as_mut()?.as_mut().poll(task) else {
            return None;
        };
        queues.round = None;
        queues.round_has_messages = false;
        Some(result.map(|mut round| {
            append(&mut queues.ready, &mut round.messages);
            round
        }))
    }

    /// Reports the completed exchanges at the end of the connection, so that acknowledged messages
    /// are not delivered again.
    ///
    /// Reports that would need a durable write are not awaited, because the client may reconnect at
    /// once. The client just acknowledges a repeated QoS 2 message again.
    pub(crate) fn settle(&mut self, session: &Session) -> Result<(), PublishError> {
        let Some(queues) = self.0.as_deref_mut() else {
            return Ok(());
        };
        queues.round = None;
        queues.report_completed(session)
    }

    /// Frees the memory that an idle connection does not need.
    pub(crate) fn free_idle_buffers(&mut self) {
        let Some(queues) = self.0.as_deref_mut() else {
            return;
        };
        queues.completed.shrink_to(IDLE_COMPLETED_MAX);
        SPARE_MESSAGES.with(|spare| {
            spare.take_back(&mut queues.unannounced);
            spare.take_back(&mut queues.ready);
        });
    }
}

// === impl Queues ===

impl<'s> Queues<'s> {
    /// Makes the reports that need no wait, and leaves any others to `round`.
    fn start_round(&mut self, session: &'s Session) -> Result<(), PublishError> {
        self.report_completed(session)?;
        if self.received.is_empty() && session.try_sent(to_announce(&self.unannounced))? {
            append(&mut self.ready, &mut self.unannounced);
            return Ok(());
        }
        let received = std::mem::take(&mut self.received);
        let messages = std::mem::take(&mut self.unannounced);
        self.round_has_messages = !messages.is_empty();
        self.round = Some(Box::pin(report_round(session, received, messages)));
        Ok(())
    }

    fn report_completed(&mut self, session: &Session) -> Result<(), PublishError> {
        if !self.completed.is_empty() {
            session.complete(&self.completed)?;
            self.completed.clear();
        }
        Ok(())
    }
}

fn message_bytes(send: &SendPublish<Delivery>) -> usize {
    let message = &*send.delivery.message;
    let payload = match send.delivery.payload_charge() {
        Some(_) => 0,
        None => message.payload.len(),
    };
    size_of_val(send) + size_of_val(message) + message.topic.len() + payload
}

/// Appends `more` to `messages`, without a copy if `messages` is empty.
fn append(messages: &mut Messages, more: &mut Messages) {
    if messages.is_empty() {
        std::mem::swap(messages, more)
    } else {
        messages.append(more)
    }
}

/// The messages whose identifiers the broker must learn. QoS 0 has none, and the broker already
/// knows that of a resumed message.
fn to_announce(messages: &Messages) -> impl Iterator<Item = (u16, &Delivery)> + Clone {
    let new = messages.iter().filter(|message| !message.resumed);
    new.filter_map(|message| Some((message.packet_id?.get(), &message.delivery)))
}

async fn report_round(
    session: &Session,
    received: Vec<PacketId>,
    mut messages: Messages,
) -> Result<Round, PublishError> {
    if !received.is_empty() {
        let ids = received.iter().map(|id| id.get()).collect();
        session.received(ids).await?;
    }

    let mut sent = Vec::with_capacity(messages.len());
    sent.extend(to_announce(&messages).map(|(id, delivery)| (id, delivery.clone())));
    let mut withdrawn = Vec::new();
    if !sent.is_empty() {
        let ids = session.sent(sent).await?;
        if !ids.is_empty() {
            messages.retain(|message| {
                let id = message.packet_id.filter(|id| ids.contains(&id.get()));
                withdrawn.extend(id);
                id.is_none()
            });
        }
    }

    Ok(Round {
        received,
        withdrawn,
        messages,
    })
}
