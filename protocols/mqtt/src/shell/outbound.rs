//! From the broker to the client: what the broker must be told before something is written.
//!
//! One round at a time: exchanges that are over, then messages that the client has, then messages
//! that are about to be sent. What comes up meanwhile is the next round, so that a slow disk makes
//! rounds larger, not more. Within a round the order is what makes a packet identifier safe to be
//! used again: the broker hears of its end before it hears of its next use.

use std::{
    collections::VecDeque,
    future::poll_fn,
    task::{Context as TaskContext, Poll},
};

use mainstem_broker::{Delivery, PublishError, Session};
use mainstem_env::BoxFuture;

use crate::{codec::PacketId, machine::SendPublish};

type Messages = VecDeque<SendPublish<Delivery>>;

/// What one round has done.
pub(crate) struct Round {
    /// PUBREL may be sent.
    pub(crate) received: Vec<PacketId>,
    /// The broker has taken their messages back, so their exchanges are to be abandoned.
    pub(crate) withdrawn: Vec<PacketId>,
    /// May be written.
    messages: Messages,
}

/// Everything to the client that is not in the output yet. It takes memory from the first message on.
#[derive(Default)]
pub(crate) struct Outbound<'s>(Option<Box<Queues<'s>>>);

#[derive(Default)]
struct Queues<'s> {
    completed: Vec<u16>,
    received: Vec<PacketId>,
    /// The broker does not know their identifiers.
    unannounced: Messages,
    /// May be written.
    ready: Messages,
    round: Option<BoxFuture<'s, Result<Round, PublishError>>>,
    /// Whether the round has messages.
    round_has_messages: bool,
}

// === impl Outbound ===

impl<'s> Outbound<'s> {
    fn queues(&mut self) -> &mut Queues<'s> {
        self.0.get_or_insert_default()
    }

    /// Makes room for `count` more messages.
    pub(crate) fn reserve(&mut self, count: usize) {
        self.queues().unannounced.reserve(count);
    }

    pub(crate) fn deliver(&mut self, message: SendPublish<Delivery>) {
        self.queues().unannounced.push_back(message);
    }

    pub(crate) fn received(&mut self, id: PacketId) {
        self.queues().received.push(id);
    }

    pub(crate) fn completed(&mut self, id: PacketId) {
        self.queues().completed.push(id.get());
    }

    /// Whether no message is on its way to the output. Only then is the broker asked for more: it
    /// takes what it handed out earlier and was not told of for given up.
    pub(crate) fn has_no_messages(&self) -> bool {
        let queues = self.0.as_ref();
        queues.is_none_or(|it| {
            it.unannounced.is_empty() && it.ready.is_empty() && !it.round_has_messages
        })
    }

    /// Whether there is nothing to tell the broker.
    pub(crate) fn is_settled(&self) -> bool {
        let queues = self.0.as_ref();
        queues.is_none_or(|it| {
            it.round.is_none() && it.completed.is_empty() && it.received.is_empty()
        })
    }

    /// The next message to write.
    pub(crate) fn pop_ready(&mut self) -> Option<SendPublish<Delivery>> {
        self.0.as_mut()?.ready.pop_front()
    }

    /// Whether a message waits to be written.
    pub(crate) fn has_ready(&self) -> bool {
        self.0.as_ref().is_some_and(|it| !it.ready.is_empty())
    }

    /// Starts a round if none runs and there is something for one. Returns whether messages became
    /// ready without one.
    pub(crate) fn start_round(&mut self, session: &'s Session) -> bool {
        let Some(queues) = self.0.as_deref_mut().filter(|it| it.round.is_none()) else {
            return false;
        };
        let has_news = !queues.completed.is_empty() || !queues.received.is_empty();
        let unknown = queues.unannounced.iter().any(must_be_announced);
        if !has_news && !unknown {
            let moved = !queues.unannounced.is_empty();
            append(&mut queues.ready, &mut queues.unannounced);
            return moved;
        }
        let completed = std::mem::take(&mut queues.completed);
        let received = std::mem::take(&mut queues.received);
        let messages = std::mem::take(&mut queues.unannounced);
        queues.round_has_messages = !messages.is_empty();
        queues.round = Some(Box::pin(tell(session, completed, received, messages)));
        false
    }

    /// The round, if it is done; its messages are ready then.
    pub(crate) fn poll_round(
        &mut self,
        task: &mut TaskContext<'_>,
    ) -> Option<Result<Round, PublishError>> {
        let queues = self.0.as_deref_mut()?;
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

    /// Tells the broker which messages the client was done with, when nothing more is sent to it: what it
    /// acknowledged before it left must not come again. What would have to be stored first is not waited for, as
    /// the client may be back at once: it answers a repeated QoS 2 message again.
    pub(crate) async fn settle(&mut self, session: &'s Session) -> Result<(), PublishError> {
        // A round begins with what this is about.
        poll_fn(|task| Poll::Ready(self.poll_round(task))).await;
        let Some(queues) = self.0.as_deref_mut() else {
            return Ok(());
        };
        queues.round = None;
        session
            .completed(std::mem::take(&mut queues.completed))
            .await
    }

    /// Gives back memory that an idle connection does not need.
    pub(crate) fn let_go(&mut self) {
        let Some(queues) = self.0.as_deref_mut() else {
            return;
        };
        if queues.unannounced.is_empty() {
            queues.unannounced = Messages::new();
        }
        if queues.ready.is_empty() {
            queues.ready = Messages::new();
        }
    }
}

/// Moves `more` behind `messages`, without a copy if that is empty.
fn append(messages: &mut Messages, more: &mut Messages) {
    match messages.is_empty() {
        true => std::mem::swap(messages, more),
        false => messages.append(more),
    }
}

/// Not QoS 0, and not what the broker itself has named.
fn must_be_announced(message: &SendPublish<Delivery>) -> bool {
    message.packet_id.is_some() && !message.resumed
}

async fn tell(
    session: &Session,
    completed: Vec<u16>,
    received: Vec<PacketId>,
    mut messages: Messages,
) -> Result<Round, PublishError> {
    if !completed.is_empty() {
        session.completed(completed).await?;
    }
    if !received.is_empty() {
        let ids = received.iter().map(|id| id.get()).collect();
        session.received(ids).await?;
    }
    let mut sent = Vec::with_capacity(messages.len());
    let new = messages.iter().filter(|message| !message.resumed);
    sent.extend(new.filter_map(|it| Some((it.packet_id?.get(), it.delivery.clone()))));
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
