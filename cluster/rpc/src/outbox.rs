//! The queue of frames to be written to a connection. The queue is bounded in bytes, so senders
//! wait when the peer does not read.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::{
    Message, Service,
    frame::{HEADER_BYTES, Header, Kind},
};

/// The most bytes queued for one connection, beyond the operating system's buffers. A longer frame
/// takes all of the room.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// The room for the replies that the reader itself sends. These replies never wait for room behind
/// bodies, so a peer that reads is never mistaken for a silent one.
const REPLIES_BYTES_MAX: usize = 64 << 10;
/// The approximate number of bytes in one write.
const BATCH_BYTES: usize = 256 << 10;
/// The most frames that linger. Each occupies one of the caller's limited calls.
const LINGERING_FRAMES_MAX: usize = 16;

/// A queued frame.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) header: Header,
    pub(crate) payload: Message,
    /// The time until which the frame may wait for another one. `None` if the frame is due at once.
    pub(crate) lingers_until: Option<Duration>,
    /// The frame's room, which is freed when the frame is written.
    room: Option<Room>,
}

/// Reserved room in the outbox for one frame.
#[derive(Debug)]
pub(crate) struct Room(#[expect(dead_code, reason = "held for its drop")] OwnedSemaphorePermit);

/// The queue of one connection.
#[derive(Debug)]
pub(crate) struct Outbox {
    version: u8,
    queue: Mutex<Queue>,
    room: Arc<Semaphore>,
    replies: Arc<Semaphore>,
    ready: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    /// Receipts, pings and credit, which overtake the ordered frames. Holds at most one receipt and
    /// one ping.
    urgent: VecDeque<Outgoing>,
    ordered: VecDeque<Outgoing>,
    is_closed: bool,
}

// === impl Outbox ===

impl Outbox {
    pub(crate) fn new(version: u8) -> Self {
        Self {
            version,
            queue: Mutex::default(),
            room: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            replies: Arc::new(Semaphore::new(REPLIES_BYTES_MAX)),
            ready: Notify::new(),
        }
    }

    /// Builds a frame for this connection, with the checksum.
    pub(crate) fn frame(&self, kind: Kind, id: u64, payload: impl Into<Message>) -> Outgoing {
        let payload = payload.into();
        Outgoing {
            header: Header::of(self.version, kind, Service(0), id, &payload),
            payload,
            lingers_until: None,
            room: None,
        }
    }

    /// Waits for room for a payload of `bytes`; `None` when the connection is over.
    pub(crate) async fn reserve(&self, bytes: usize) -> Option<Room> {
        let bytes = (bytes + HEADER_BYTES).min(QUEUED_BYTES_MAX) as u32;
        let room = Arc::clone(&self.room).acquire_many_owned(bytes).await;
        room.ok().map(Room)
    }

    /// Reserves room for a frame without a payload, unless the outbox is full or others wait.
    pub(crate) fn try_reserve_header(&self) -> Option<Room> {
        let room = Arc::clone(&self.room).try_acquire_many_owned(HEADER_BYTES as u32);
        room.ok().map(Room)
    }

    /// As [`Outbox::reserve`], but from the reader's separate room, so that the reader waits only
    /// for its own replies.
    pub(crate) async fn reserve_reply(&self, bytes: usize) -> Option<Room> {
        let room = Arc::clone(&self.replies).acquire_many_owned(bytes as u32);
        room.await.ok().map(Room)
    }

    /// Queues a frame that has room.
    pub(crate) fn push(&self, mut frame: Outgoing, room: Room) {
        frame.room = Some(room);
        self.push_small(frame);
    }

    /// Queues a frame without room. Only for frame types of which there can be only a few.
    pub(crate) fn push_small(&self, frame: Outgoing) {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return;
        }

        match frame.header.kind {
            Kind::Ping => {
                queue
                    .urgent
                    .retain(|queued| queued.header.kind != Kind::Ping);
                queue.urgent.push_back(frame);
            }
            // A pong without room is a receipt. The older of two receipts extends more deadlines.
            Kind::Pong if frame.room.is_none() => {
                let is_receipt = |queued: &Outgoing| queued.header.kind == Kind::Pong;
                if !queue.urgent.iter().any(is_receipt) {
                    queue.urgent.push_back(frame);
                }
            }
            Kind::Credit => queue.urgent.push_back(frame),
            _ => queue.ordered.push_back(frame),
        }

        drop(queue);
        self.ready.notify_one();
    }

    /// Waits for the next frames to write. Returns no frames once the outbox is closed and drained.
    /// Cancel safe.
    pub(crate) async fn next(&self, env: &Env) -> Vec<Outgoing> {
        loop {
            let lingers_until = {
                let mut queue = self.queue.lock();
                let lingers_until = queue.lingers_until();
                if lingers_until.is_none() {
                    let batch = queue.take();
                    if !batch.is_empty() || queue.is_closed {
                        return batch;
                    }
                }
                lingers_until
            };
            if let Some(until) = lingers_until {
                let left = until.saturating_sub(env.now());
                if env.timeout(left, self.ready.notified()).await.is_err() {
                    return self.queue.lock().take();
                }
            } else {
                self.ready.notified().await;
            }
            // All frames that one round has for the other node share a write.
            env.run_last().await;
        }
    }

    /// Stops accepting frames. The queued frames may still be written.
    pub(crate) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.room.close();
        self.replies.close();
        self.ready.notify_one();
    }

    /// Drops the frames that a closed outbox will never write. Their payloads may hold memory for
    /// which a handler waits, and that handler keeps the connection alive.
    pub(crate) fn discard(&self) {
        let unwritten = std::mem::take(&mut self.queue.lock().ordered);
        drop(unwritten);
    }
}

// === impl Queue ===

impl Queue {
    /// Returns the time until which all queued frames may wait. Returns `None` if the queue is empty,
    /// or must be written at once.
    fn lingers_until(&self) -> Option<Duration> {
        if self.is_closed || !self.urgent.is_empty() || self.ordered.len() > LINGERING_FRAMES_MAX {
            return None;
        }
        // `None` is less than any time.
        self.ordered.iter().map(|frame| frame.lingers_until).min()?
    }

    fn take(&mut self) -> Vec<Outgoing> {
        let mut batch = Vec::with_capacity(self.urgent.len() + self.ordered.len().min(16));
        batch.extend(self.urgent.drain(..));
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(frame) = self.ordered.pop_front()
        {
            bytes += HEADER_BYTES + frame.payload.len();
            batch.push(frame);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_lingering_answer_leaves_at_its_limit_though_later_ones_may_wait() {
        mainstem_simulation::run(1, |world| async move {
            let env = world.process(&world.disk(), 1).env;
            let limit = Duration::from_millis(10);
            let outbox = Outbox::new(1);
            let began = env.now();
            let answering = async {
                for id in 0..4 {
                    let mut frame = outbox.frame(Kind::Answer, id, Bytes::new());
                    frame.lingers_until = Some(env.now() + limit);
                    outbox.push_small(frame);
                    env.sleep(Duration::from_millis(4)).await;
                }
            };
            let writing = async {
                let frames = outbox.next(&env).await;
                assert_eq!(env.now() - began, limit);
                let ids: Vec<_> = frames.iter().map(|frame| frame.header.id).collect();
                assert_eq!(ids, [0, 1, 2]);
            };
            tokio::join!(writing, answering);
        });
    }
}
