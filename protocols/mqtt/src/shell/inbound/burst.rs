//! Publishes that are decoded but not yet enqueued with the broker.

use std::{
    cell::Cell,
    collections::{VecDeque, vec_deque},
    time::Duration,
};

use mainstem_broker::{BurstPublish, PublishError, PublishTicket, Session};
use mainstem_env::Env;

use super::{ATTEMPT_PAUSE, ATTEMPTS_MAX, to_broker_publish, to_broker_publish_in};
use crate::{
    codec::{QoS, packet::PacketType},
    link,
    machine::InboundPublish,
    shell::spare::SpareQueue,
};

/// The maximum length of a burst. At this length, the cost of an append per publish is negligible.
const PUBLISHES_MAX: usize = 256;

/// The DUP flag in the first byte of a PUBLISH.
const DUP: u8 = 1 << 3;

thread_local! {
    static SPARE_PUBLISHES: SpareQueue<InboundPublish> = const { SpareQueue::new() };
    /// The memory for the topic of a publish that is enqueued without a wait.
    static SPARE_TOPIC: Cell<String> = const { Cell::new(String::new()) };
}

/// One PUBLISH of any kind, or several of QoS 0 or of QoS 1 that have the same RETAIN flag.
#[derive(Default)]
pub(crate) struct Burst {
    publishes: VecDeque<InboundPublish>,
    decoded_at: Duration,
}

/// The publishes after the first, each converted only when the broker takes it.
struct RestOfBurst<'a> {
    rest: vec_deque::Iter<'a, InboundPublish>,
    /// The topic of the previous publish. A topic that repeats is not validated as UTF-8 again.
    topic: &'a str,
}

// === impl Burst ===

impl Burst {
    pub(super) fn is_empty(&self) -> bool {
        self.publishes.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.publishes.len()
    }

    pub(super) fn first(&self) -> Option<&InboundPublish> {
        self.publishes.front()
    }

    /// Whether the packet that begins with `first_byte` is a PUBLISH that may join this burst.
    pub(super) fn takes(&self, first_byte: u8) -> bool {
        self.publishes.back().is_some_and(|last| {
            let alike =
                (PacketType::Publish as u8) << 4 | last.qos.bits() << 1 | u8::from(last.retain);
            first_byte & !DUP == alike && last.qos != QoS::ExactlyOnce && self.len() < PUBLISHES_MAX
        })
    }

    pub(super) fn push(&mut self, publish: InboundPublish, now: Duration) {
        SPARE_PUBLISHES.with(|spare| spare.lend(&mut self.publishes));
        self.publishes.push_back(publish);
        self.decoded_at = now;
    }

    pub(super) fn pop(&mut self) -> Option<(InboundPublish, Duration)> {
        Some((self.publishes.pop_front()?, self.decoded_at))
    }

    pub(super) fn free_idle_buffers(&mut self) {
        SPARE_PUBLISHES.with(|spare| spare.take_back(&mut self.publishes));
    }

    /// Offers the first `count` publishes to [`Session::try_publish_burst`]. After `None`, the burst
    /// needs [`Burst::enqueue`].
    pub(super) fn try_enqueue(
        &self,
        session: &Session,
        count: usize,
    ) -> Option<Result<PublishTicket, PublishError>> {
        let mut rest = self.publishes.range(..count);
        let first = rest.next()?;
        let mut publish = to_broker_publish_in(first, SPARE_TOPIC.take());
        let result = session.try_publish_burst(&mut publish, RestOfBurst::new(rest));
        SPARE_TOPIC.set(publish.topic);
        result
    }

    /// Enqueues the first PUBLISH, and those of the first `count` that the broker stores in the same
    /// append.
    ///
    /// A transient failure is retried here only for QoS 0. Other publishes are retried once the
    /// results of earlier publishes are known ([`super::Inbound::hold_back`]). `tried` is the
    /// result of [`Burst::try_enqueue`], which counts as the first attempt.
    pub(super) async fn enqueue(
        self,
        session: &Session,
        env: &Env,
        count: usize,
        mut tried: Option<Result<PublishTicket, PublishError>>,
    ) -> (Self, Result<PublishTicket, PublishError>) {
        let mut attempts = 1;
        loop {
            let mut rest = self.publishes.range(..count);
            let first = rest
                .next()
                .expect("only a burst with a publish is enqueued");
            let result = match tried.take() {
                Some(result) => result,
                None => {
                    let first = to_broker_publish(first);
                    session.publish_burst(first, RestOfBurst::new(rest)).await
                }
            };
            match result {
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

// === impl RestOfBurst ===

impl<'a> RestOfBurst<'a> {
    fn new(rest: vec_deque::Iter<'a, InboundPublish>) -> Self {
        Self { rest, topic: "" }
    }
}

impl<'a> Iterator for RestOfBurst<'a> {
    type Item = BurstPublish<'a>;

    fn next(&mut self) -> Option<BurstPublish<'a>> {
        let publish = self.rest.next()?;
        if publish.topic.text().as_bytes() != self.topic.as_bytes() {
            self.topic = publish.topic.as_str();
        }
        Some(BurstPublish {
            topic: self.topic,
            payload: &publish.payload,
            properties: link::unstamped(&publish.properties, publish.origin),
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.rest.size_hint()
    }
}

impl ExactSizeIterator for RestOfBurst<'_> {}
