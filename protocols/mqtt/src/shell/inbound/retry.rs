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
//! Reading pauses outside `Flowing`. The failed publishes are retried one by one, each only after
//! all earlier ones are stored, so the client's messages keep their order. If a later message to
//! the same topic is already stored, a retry would reverse the two. The failed publish is then not
//! retried, and the connection is closed after a delay, as if the retries had failed.

use std::{
    collections::HashSet,
    future::Future,
    pin::Pin,
    task::{Context as TaskContext, Poll},
    time::Duration,
};

use mainstem_broker::{PublishError, PublishTicket, Rejection, Session};
use mainstem_env::{BoxFuture, Env, MemoryKind};

use super::{ATTEMPT_PAUSE, ATTEMPTS_MAX, Inbound, to_broker_publish};
use crate::machine::{InboundPublish, Receipt};

/// A PUBLISH that waits for the broker's result.
pub(crate) struct Ticket {
    pub(crate) receipt: Receipt,
    pub(crate) publish: InboundPublish,
    pub(crate) began: Duration,
    /// Whether this PUBLISH appends a record. False if the message was stored before.
    pub(crate) is_appended: bool,
    pub(crate) status: Status,
}

/// The broker's result for a PUBLISH.
pub(crate) enum Status {
    /// The result is not yet known.
    Pending(PublishTicket),
    /// The PUBLISH was appended with the previous ticket, and shares that ticket's result.
    InSameAppend,
    /// The result is known, and waits for older tickets to be answered.
    Done(Result<(), PublishError>),
}

/// The retries of one failed PUBLISH, or the delay for which that PUBLISH is held back.
pub(super) type Retry<'s> = BoxFuture<'s, Result<(), PublishError>>;

/// Whether tickets are being retried.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryState {
    /// No ticket has failed.
    #[default]
    Flowing,
    /// A ticket has failed, and the results of the others are awaited.
    Failing,
    /// The results of all tickets are known.
    Settled {
        /// Whether a later message has overtaken a failed one, which therefore must not be retried.
        is_overtaken: bool,
        /// True until the first ticket has been retried.
        is_first: bool,
    },
}

// === impl Inbound ===

impl<'s> Inbound<'s> {
    /// Removes and returns the oldest ticket once it is done. Later tickets wait, as their
    /// acknowledgements do. A transient failure is returned only after the retries have ended.
    pub(crate) fn poll_ticket(
        &mut self,
        task: &mut TaskContext<'_>,
        session: &'s Session,
        env: &Env,
    ) -> Option<(Ticket, Result<(), PublishError>)> {
        loop {
            let Some(oldest) = self.tickets.front_mut() else {
                // A step that started earlier may still add a ticket, which has not failed.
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
                    // The retry of a link's earlier message may have ended in a rejection.
                    if self.retry.is_none()
                        && oldest.status.outcome() == Outcome::Failed
                        && let Some(held) = &self.held
                        && held.has(oldest.publish.topic.as_str())
                    {
                        oldest.status = Status::Done(Err(Rejection::Quota.into()));
                    }

                    if self.retry.is_none()
                        && let Status::Done(Err(PublishError::Transient(why))) = &oldest.status
                    {
                        let why = why.clone();
                        let publish = oldest.publish.clone();
                        let is_link = self.held.is_some();
                        let retry: Retry<'s> = if is_overtaken {
                            Box::pin(hold_back(env.clone(), why))
                        } else {
                            let env = env.clone();
                            Box::pin(retry_publish(session, env, publish, is_first, is_link))
                        };
                        self.retry = Some(retry);
                    }

                    if let Some(retry) = &mut self.retry {
                        let Poll::Ready(result) = retry.as_mut().poll(task) else {
                            return None;
                        };
                        oldest.status = Status::Done(result);
                        self.retry = None;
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

    /// Polls the ticket at `index`, and stores the result as the status of that ticket and of the
    /// other publishes in its append.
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
            for joined in behind.take_while(|ticket| matches!(ticket.status, Status::InSameAppend))
            {
                joined.status = Status::Done(result.clone());
            }
        }
        Some(result)
    }

    /// Waits for every publish in flight, so that none can be stored between the retries.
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

// === impl Status ===

/// The result of a PUBLISH, as far as it affects ordering.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Stored,
    Failed,
    /// The PUBLISH is rejected, and is never stored.
    Rejected,
}

impl Status {
    fn poll(&mut self, task: &mut TaskContext<'_>) -> Option<Result<(), PublishError>> {
        let poll = match self {
            Self::Pending(ticket) => Pin::new(ticket).poll(task),
            Self::InSameAppend => Poll::Pending,
            Self::Done(result) => Poll::Ready(result.clone()),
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

/// Whether a message is stored after a failed message to the same topic. MQTT guarantees order only
/// within a topic (4.6).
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

/// Retries a failed PUBLISH until it no longer fails transiently, or the attempts are used up. The
/// first ticket pauses before its first retry, because the failure has only just happened. Later
/// tickets follow at once.
///
/// A lack of disk space usually outlasts the attempts. So such a PUBLISH is given up at once while
/// other publishers need its memory, and the client resends it. A link's topic that floods the disk is
/// rejected instead, so that the link throttles it and its other topics go on.
async fn retry_publish(
    session: &Session,
    env: Env,
    publish: InboundPublish,
    is_first: bool,
    is_link: bool,
) -> Result<(), PublishError> {
    let input = env.memory().share(MemoryKind::Input);
    let mut attempts = 1;
    loop {
        if is_first || attempts > 1 {
            env.sleep(ATTEMPT_PAUSE).await;
        }
        attempts += 1;
        let result = match session.publish(to_broker_publish(&publish)).await {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        if is_link
            && result.as_ref().is_err_and(PublishError::is_no_space)
            && session.note_link_without_space(publish.topic.as_str())
        {
            return Err(Rejection::Quota.into());
        }

        match result {
            Err(error) if error.is_no_space() && input.is_pressed() => return Err(error),
            Err(PublishError::Transient(_)) if attempts < ATTEMPTS_MAX => {}
            result => return result,
        }
    }
}

/// Fails after as long as [`retry_publish`] takes to give up, so that a client that reconnects at
/// once does not cause a hot loop.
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
