//! PUBLISHes that are enqueued and not yet acknowledged, and their retries after a transient
//! failure such as a full disk.
//!
//! ```text
//!            the oldest fails                 all have failed or succeeded
//!  Flowing ───────────────────> Failing ──────────────────────────────────> Settled
//!     ▲                                                                        │
//!     └──────────────── none is left: each was stored, in order ───────────────┘
//! ```
//!
//! Outside `Flowing` nothing is read. Those that failed are stored again one by one, each only when
//! all before it are; so none of this client overtakes another. If one was overtaken already (a
//! later message to its topic is stored), storing it now would turn their order round: it is only
//! held back, and the connection is closed as if it could not be stored.

use std::{
    collections::HashSet,
    future::Future,
    pin::Pin,
    task::{Context as TaskContext, Poll},
    time::Duration,
};

use mainstem_broker::{PublishError, PublishTicket, Session};
use mainstem_env::{BoxFuture, Env};

use super::{ATTEMPT_PAUSE, ATTEMPTS_MAX, Inbound, upward};
use crate::machine::{InboundPublish, Receipt};

/// A PUBLISH that waits for the broker's result.
pub(crate) struct Ticket<'s> {
    pub(crate) receipt: Receipt,
    pub(crate) publish: InboundPublish,
    pub(crate) began: Duration,
    /// Whether a record of it is appended; not for what was stored before.
    pub(crate) is_appended: bool,
    pub(crate) status: Status<'s>,
}

/// The broker's result for a PUBLISH.
pub(crate) enum Status<'s> {
    /// Nothing yet.
    Pending(PublishTicket),
    /// That of the ticket before it, with which it was appended.
    Following,
    /// This, while older ones were not answered.
    Done(Result<(), PublishError>),
    /// It is stored again, or held back.
    Retrying(BoxFuture<'s, Result<(), PublishError>>),
}

/// Whether tickets are being retried.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryState {
    /// None has failed.
    #[default]
    Flowing,
    /// One has failed; what became of the others is awaited.
    Failing,
    /// What became of all is known.
    Settled {
        /// A failed one may not be stored any more.
        is_overtaken: bool,
        /// None was stored again yet.
        is_first: bool,
    },
}

// === impl Inbound ===

impl<'s> Inbound<'s> {
    /// The oldest ticket, if it is done. Those behind it wait, as their acknowledgements do. A
    /// failure that may pass has been held back already.
    pub(crate) fn poll_ticket(
        &mut self,
        task: &mut TaskContext<'_>,
        session: &'s Session,
        env: &Env,
    ) -> Option<(Ticket<'s>, Result<(), PublishError>)> {
        loop {
            let Some(oldest) = self.tickets.front_mut() else {
                // A step that was started before may still make a ticket, and that is no failure.
                self.retry_state = RetryState::Flowing;
                return None;
            };
            match self.retry_state {
                RetryState::Flowing => {
                    let result = self.poll_status(0, task)?;
                    if let Err(PublishError::Transient(why)) = &result {
                        tracing::debug!(
                            why,
                            "failed to store PUBLISH; pausing reads from the client"
                        );
                        self.retry_state = RetryState::Failing;
                        continue;
                    }
                    return self.pop_ticket().map(|ticket| (ticket, result));
                }
                RetryState::Failing => self.settle(task)?,
                RetryState::Settled {
                    is_overtaken,
                    is_first,
                } => {
                    if let Status::Done(Err(PublishError::Transient(why))) = &oldest.status {
                        let why = why.clone();
                        let publish = oldest.publish.clone();
                        oldest.status = Status::Retrying(match is_overtaken {
                            true => Box::pin(hold_back(env.clone(), why)),
                            false => {
                                Box::pin(retry_publish(session, env.clone(), publish, is_first))
                            }
                        });
                    }
                    let result = oldest.status.poll(task)?;
                    self.retry_state = RetryState::Settled {
                        is_overtaken,
                        is_first: false,
                    };
                    return self.pop_ticket().map(|ticket| (ticket, result));
                }
            }
        }
    }

    /// The result of a ticket, which is kept as its status and as that of its followers.
    fn poll_status(
        &mut self,
        index: usize,
        task: &mut TaskContext<'_>,
    ) -> Option<Result<(), PublishError>> {
        let status = &mut self.tickets.get_mut(index)?.status;
        let result = status.poll(task)?;
        if !matches!(status, Status::Done(_)) {
            *status = Status::Done(result.clone());
            let behind = self.tickets.range_mut(index + 1..);
            for follower in behind.take_while(|it| matches!(it.status, Status::Following)) {
                follower.status = Status::Done(result.clone());
            }
        }
        Some(result)
    }

    /// Waits for all that is under way, so that nothing can come between what is stored again.
    fn settle(&mut self, task: &mut TaskContext<'_>) -> Option<()> {
        let mut is_settled = self.step.is_none();
        for index in 0..self.tickets.len() {
            is_settled &= self.poll_status(index, task).is_some();
        }
        if !is_settled {
            return None;
        }
        let given = self.tickets.iter().map(|ticket| {
            let topic = ticket.publish.topic.as_str();
            (topic, ticket.status.outcome())
        });
        let is_overtaken = is_overtaken(given);
        self.retry_state = RetryState::Settled {
            is_overtaken,
            is_first: true,
        };
        Some(())
    }
}

// === impl Ticket ===

impl Ticket<'_> {
    /// The memory that it keeps alive.
    pub(super) fn bytes(&self) -> usize {
        let publish = &self.publish;
        publish.topic.text().len() + publish.properties.raw().len() + publish.payload.len()
    }
}

// === impl Status ===

/// What became of a PUBLISH, as far as order goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Stored,
    Failed,
    /// It is rejected, and never stored.
    Rejected,
}

impl Status<'_> {
    fn poll(&mut self, task: &mut TaskContext<'_>) -> Option<Result<(), PublishError>> {
        let poll = match self {
            Self::Pending(ticket) => Pin::new(ticket).poll(task),
            Self::Following => Poll::Pending,
            Self::Done(result) => Poll::Ready(result.clone()),
            Self::Retrying(future) => future.as_mut().poll(task),
        };
        match poll {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }

    fn outcome(&self) -> Outcome {
        match self {
            Self::Done(Ok(())) => Outcome::Stored,
            Self::Done(Err(PublishError::Rejected(_))) => Outcome::Rejected,
            _ => Outcome::Failed,
        }
    }
}

/// Whether one is stored behind a failed one of the same topic: the order that counts (4.6).
fn is_overtaken<'a>(given: impl Iterator<Item = (&'a str, Outcome)>) -> bool {
    let mut failed = HashSet::new();
    for (topic, outcome) in given {
        match outcome {
            Outcome::Failed => {
                failed.insert(topic);
            }
            Outcome::Stored if failed.contains(topic) => return true,
            Outcome::Stored | Outcome::Rejected => {}
        }
    }
    false
}

/// Stores a PUBLISH that has failed once; what may pass is waited for. The first of several waits
/// before it tries: the failure was only just now. Those behind it follow at once.
async fn retry_publish(
    session: &Session,
    env: Env,
    publish: InboundPublish,
    is_first: bool,
) -> Result<(), PublishError> {
    let mut attempts = 1;
    loop {
        if is_first || attempts > 1 {
            env.sleep(ATTEMPT_PAUSE).await;
        }
        attempts += 1;
        let result = match session.publish(upward(&publish)).await {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        match result {
            Err(PublishError::Transient(_)) if attempts < ATTEMPTS_MAX => {}
            result => return result,
        }
    }
}

/// As long as [`retry_publish`] takes to give up: a client that connects again at once is no hot
/// loop.
async fn hold_back(env: Env, why: String) -> Result<(), PublishError> {
    env.sleep(ATTEMPT_PAUSE * (ATTEMPTS_MAX - 1)).await;
    Err(PublishError::Transient(why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_message_to_the_same_topic_overtakes() {
        use Outcome::{Failed, Rejected, Stored};
        for (given, expected) in [
            (&[("a", Failed), ("a", Failed)][..], false),
            (&[("a", Failed), ("b", Stored), ("a", Rejected)], false),
            (&[("a", Stored), ("a", Failed)], false),
            (&[("a", Failed), ("a", Stored)], true),
            (&[("b", Failed), ("a", Failed), ("b", Stored)], true),
        ] {
            assert_eq!(is_overtaken(given.iter().copied()), expected, "{given:?}");
        }
    }
}
