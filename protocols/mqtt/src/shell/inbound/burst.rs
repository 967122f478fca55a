//! Publishes that are decoded but not yet enqueued with the broker.

use std::{
    collections::{VecDeque, vec_deque},
    time::Duration,
};

use mainstem_broker::{Follower, PublishError, PublishTicket, Session};
use mainstem_env::Env;

use super::{ATTEMPT_PAUSE, ATTEMPTS_MAX, to_broker_publish};
use crate::{
    codec::{QoS, packet::PacketType},
    machine::InboundPublish,
    shell::convert,
};

/// The maximum length of a burst. At this length, the cost of an append per publish is negligible.
const PUBLISHES_MAX: usize = 256;

/// The DUP flag in the first byte of a PUBLISH.
const DUP: u8 = 1 << 3;

/// One PUBLISH of any kind, or several of QoS 0 or of QoS 1 that are not retained.
#[derive(Default)]
pub(crate) struct Burst {
    publishes: VecDeque<InboundPublish>,
    decoded_at: Duration,
}

/// The publishes after the first, each converted only when the broker takes it.
struct Followers<'a>(vec_deque::Iter<'a, InboundPublish>);

// === impl Burst ===

impl Burst {
    pub(super) fn is_empty(&self) -> bool {
        self.publishes.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.publishes.len()
    }

    /// Whether the packet that begins with `first_byte` is a PUBLISH that may join this burst.
    pub(super) fn takes(&self, first_byte: u8) -> bool {
        self.publishes.back().is_some_and(|last| {
            let alike = (PacketType::Publish as u8) << 4 | last.qos.bits() << 1;
            first_byte & !DUP == alike
                && last.qos != QoS::ExactlyOnce
                && !last.retain
                && self.len() < PUBLISHES_MAX
        })
    }

    pub(super) fn push(&mut self, publish: InboundPublish, now: Duration) {
        self.publishes.push_back(publish);
        self.decoded_at = now;
    }

    pub(super) fn pop(&mut self) -> Option<(InboundPublish, Duration)> {
        Some((self.publishes.pop_front()?, self.decoded_at))
    }

    /// Enqueues the first PUBLISH, and any followers that the broker stores with it.
    ///
    /// A transient failure is retried here only for QoS 0. Other publishes are retried once the
    /// results of earlier publishes are known ([`super::Inbound::hold_back`]).
    pub(super) async fn enqueue(
        self,
        session: &Session,
        env: &Env,
    ) -> (Self, Result<PublishTicket, PublishError>) {
        let mut attempts = 1;
        loop {
            let mut rest = self.publishes.iter();
            let first = rest
                .next()
                .expect("only a burst with a publish is enqueued");
            match session
                .publish_burst(to_broker_publish(first), Followers(rest))
                .await
            {
                Err(PublishError::Transient(why))
                    if first.receipt.is_none() && attempts < ATTEMPTS_MAX =>
                {
                    if attempts == 1 {
                        tracing::debug!(why, "failed to store PUBLISH; retrying");
                    }
                    attempts += 1;
                    env.sleep(ATTEMPT_PAUSE).await;
                }
                result => return (self, result),
            }
        }
    }
}

// === impl Followers ===

impl<'a> Iterator for Followers<'a> {
    type Item = Follower<'a>;

    fn next(&mut self) -> Option<Follower<'a>> {
        self.0.next().map(|publish| Follower {
            topic: publish.topic.as_str(),
            payload: &publish.payload,
            properties: convert::properties_up(&publish.properties),
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl ExactSizeIterator for Followers<'_> {}
