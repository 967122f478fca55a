//! One end of a stream between a gateway and a broker. The stream multiplexes many channels.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_peers::PeerStream;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    Acceptor, Origin,
    channel::{Channel, Pipe},
    wire::{self, Message},
};
use crate::Caller;

/// The maximum number of channels of one link. A gateway opens at most one for each client
/// connection.
const CHANNELS_MAX: usize = 1 << 20;

pub(super) struct TunnelLink {
    state: Mutex<TunnelLinkState>,
    has_messages: Notify,
    /// Cancelled when the node stops.
    stop: CancellationToken,
}

#[derive(Default)]
struct TunnelLinkState {
    channels: BTreeMap<u64, Arc<Pipe>>,
    /// The unsent messages. The windows of the channels bound the queue's size.
    outbox: VecDeque<Bytes>,
    last_id: u64,
    is_closed: bool,
}

/// A guard that closes the link however the link's task ends.
struct CloseOnDrop<'a>(&'a TunnelLink);

// === impl TunnelLink ===

impl TunnelLink {
    pub(super) fn new(stop: &CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            has_messages: Notify::new(),
            stop: stop.clone(),
        })
    }

    /// Opens a channel at the gateway's end. Returns `None` if the link is closed.
    pub(super) fn open(self: &Arc<Self>, caller: &Caller, origin: &Origin) -> Option<Channel> {
        let mut state = self.state.lock();
        if state.is_closed {
            return None;
        }
        state.last_id += 1;
        let id = state.last_id;
        state.outbox.push_back(wire::open(id, caller, Some(origin)));
        self.has_messages.notify_one();
        Some(self.add(&mut state, id))
    }

    fn add(self: &Arc<Self>, state: &mut TunnelLinkState, id: u64) -> Channel {
        let pipe = Arc::new(Pipe::new(self.stop.child_token()));
        state.channels.insert(id, pipe.clone());
        Channel::new(self.clone(), id, pipe)
    }

    pub(super) fn send(&self, message: Bytes) {
        let mut state = self.state.lock();
        if !state.is_closed {
            state.outbox.push_back(message);
            self.has_messages.notify_one();
        }
    }

    /// Closes a channel at this end, and notifies the other end.
    pub(super) fn close_channel(&self, id: u64) {
        if self.remove(id) {
            self.send(wire::close(id));
        }
    }

    fn remove(&self, id: u64) -> bool {
        let pipe = self.state.lock().channels.remove(&id);
        pipe.inspect(|pipe| pipe.close()).is_some()
    }

    /// Carries messages in both directions until the stream ends. Only a broker passes `accept`.
    pub(super) async fn run(self: &Arc<Self>, stream: PeerStream, accept: Option<&Acceptor>) {
        let _close = CloseOnDrop(self);
        let (sender, mut receiver) = stream.split();
        let sending = async { while sender.send(self.next_message().await).await.is_ok() {} };
        let receiving = async {
            while let Some(message) = receiver.recv().await {
                if self.receive(&message, accept).is_none() {
                    tracing::warn!(
                        reason = "malformed",
                        "closed a tunnel after an invalid message"
                    );
                    return;
                }
                tokio::task::coop::consume_budget().await;
            }
        };
        tokio::select! {
            biased;
            () = sending => {}
            () = receiving => {}
        }
    }

    pub(super) async fn next_message(&self) -> Bytes {
        loop {
            let next = self.state.lock().outbox.pop_front();
            match next {
                Some(message) => return message,
                None => self.has_messages.notified().await,
            }
        }
    }

    /// Handles one received message without waiting. Returns `None` if the message violates the
    /// protocol.
    pub(super) fn receive(
        self: &Arc<Self>,
        message: &Bytes,
        accept: Option<&Acceptor>,
    ) -> Option<()> {
        let (id, message) = wire::decode(message)?;
        // Messages for a channel that this end has closed may still be in flight.
        let pipe = || self.state.lock().channels.get(&id).cloned();
        match message {
            Message::Data(bytes) => pipe().map_or(Some(()), |pipe| pipe.deliver(bytes)),
            Message::Credit(bytes) => pipe().map_or(Some(()), |pipe| pipe.add_credit(bytes)),
            Message::Close => {
                self.remove(id);
                Some(())
            }
            Message::Open(caller, origin) => {
                let accept = accept?;
                let mut state = self.state.lock();
                state.last_id = Some(id).filter(|id| *id > state.last_id)?;
                let has_room = state.channels.len() < CHANNELS_MAX;
                let mut channel = self.add(&mut state, id);
                channel.origin = origin;
                drop(state);

                if has_room {
                    accept(caller, channel);
                }
                Some(())
            }
        }
    }

    pub(super) fn close(&self) {
        let closed = TunnelLinkState {
            is_closed: true,
            ..TunnelLinkState::default()
        };
        let state = std::mem::replace(&mut *self.state.lock(), closed);
        state.channels.values().for_each(|pipe| pipe.close());
    }
}

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}
