//! Reads and writes the packets before CONNACK.
//!
//! An unauthenticated peer must not be able to make the server allocate much. So bytes beyond
//! [`OWN_BYTES`] draw on the node's share of memory for logins, as they arrive. Only CONNECT, AUTH
//! and DISCONNECT are decoded, and later bytes stay in the input for the connection's loop.

use std::{
    future::poll_fn,
    net::SocketAddr,
    task::{Context as TaskContext, Poll, ready},
    time::Duration,
};

use mainstem_admin_types::mqtt::EventKind;
use mainstem_env::{MemoryLease, Stream};

use super::rejection::Rejected;
use crate::{
    codec::{
        Auth, Connect, DecodeError, Packet, Peer, ReasonCode,
        connect::{answer_version, claimed_client_id},
        packet::PacketType,
    },
    shell::{
        Context, Transport,
        input::Input,
        output::Output,
        trace::{self, Describe, Tap},
    },
};

/// The buffer that belongs to the fixed cost of a connection before its login. An ordinary CONNECT
/// fits, so other peers cannot keep it waiting.
const OWN_BYTES: usize = 4 << 10;

/// The maximum size of an AUTH or a DISCONNECT before the login. A SCRAM message has about 200
/// bytes.
const AUTH_BYTES_MAX: u32 = 16 << 10;

/// The time for which a client that has closed its sending half can still expect a CONNACK.
pub(super) const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

/// A connection before its CONNACK.
pub(super) struct Handshake<'c> {
    pub(super) context: &'c Context,
    pub(super) stream: Box<dyn Stream>,
    pub(super) transport: Transport,
    pub(super) input: Input,
    /// The memory for packets beyond [`OWN_BYTES`].
    pub(super) lease: MemoryLease,
    pub(super) address: SocketAddr,
    /// The client id that CONNECT claims, or its override after the login. Empty until CONNECT is read.
    pub(super) client_id: String,
}

// === impl Handshake ===

impl Handshake<'_> {
    pub(super) fn tap(&self) -> Tap<'_> {
        Tap::new(self.context, &self.client_id, self.address)
    }

    pub(super) async fn read_connect(&mut self) -> Result<Connect, Rejected> {
        let frame = loop {
            match self.input.first_frame(self.context.connect_bytes_max) {
                Ok(Some(frame)) => break frame,
                Ok(None) => self.fill().await?,
                // This client may not even speak MQTT.
                Err(error) => return Err(Rejected::of_stranger(error)),
            }
        };
        self.context.metrics.received(frame.first);

        let body = frame.body.clone();
        let decoded = Packet::decode_first(frame, &self.context.limits);
        if let Ok(connect) = &decoded {
            self.client_id = connect.client_id.as_str().to_owned();
            self.tap()
                .record(EventKind::Received, || connect.describe());
        }

        decoded.map_err(|error| match answer_version(&body) {
            Some(version) => {
                let client_id = claimed_client_id(&body).unwrap_or_default();
                self.client_id = String::from_utf8_lossy(&client_id).into_owned();
                Rejected::With {
                    peer: Peer::new(version),
                    error,
                    client_id: self.client_id.clone(),
                }
            }
            None => Rejected::of_stranger(error),
        })
    }

    /// Sends a challenge and reads the answer.
    pub(super) async fn ask(
        &mut self,
        connect: &Connect,
        challenge: &Auth,
    ) -> Result<Auth, Rejected> {
        let mut output = Output::new(self.transport);
        if challenge.encode(&connect.peer(), output.tail()).is_err() {
            let what = "AUTH exceeds the client's maximum packet size";
            let error = DecodeError::new(ReasonCode::PACKET_TOO_LARGE, what);
            return Err(Rejected::of_client(connect, error));
        }
        output.end_packet();
        self.context.metrics.sent(PacketType::Auth);
        self.tap().sent(challenge);
        let written = poll_fn(|task| output.poll_write_all(&mut *self.stream, task)).await;
        written.map_err(|error| Rejected::of_stream(&error))?;
        loop {
            match self.next_packet(connect) {
                Ok(Some(Packet::Auth(auth))) => return Ok(auth),
                Ok(Some(_)) => return Err(Rejected::Ended("client")),
                Ok(None) => self.fill().await?,
                Err(error) => return Err(Rejected::of_client(connect, error)),
            }
        }
    }

    /// Decodes the next packet, which must be AUTH or DISCONNECT. Any other packet is rejected by
    /// its first byte (3.1.2.11.9).
    fn next_packet(&mut self, connect: &Connect) -> Result<Option<Packet>, DecodeError> {
        let is_allowed = |kind| matches!(kind, PacketType::Auth | PacketType::Disconnect);
        if !self.input.next_type().is_none_or(is_allowed) {
            return Err(DecodeError::protocol(
                "only AUTH and DISCONNECT may be sent during enhanced authentication",
            ));
        }
        let bytes_max = AUTH_BYTES_MAX.min(self.context.packet_bytes_max);
        let Some(frame) = self.input.frame(bytes_max)? else {
            return Ok(None);
        };
        self.context.metrics.received(frame.first);
        let packet = Packet::decode(frame, connect.version, &self.context.limits)?;
        self.tap().record(EventKind::Received, || {
            trace::of_client(&packet, None, None)
        });
        Ok(Some(packet))
    }

    /// Completes if the client has closed the connection and sent nothing after CONNECT. In a
    /// reconnect storm, clients give up while their passwords wait to be hashed, and hashing for
    /// them would only delay other logins.
    pub(super) async fn abandoned(&mut self) -> Rejected {
        self.context.env.sleep(HALF_CLOSE_GRACE).await;
        poll_fn(|task| self.poll_closed(task)).await
    }

    /// Returns `Ready` if the stream has ended right after CONNECT. Once the client has sent more,
    /// this reads nothing and stays `Pending`.
    pub(super) fn poll_closed(&mut self, task: &mut TaskContext<'_>) -> Poll<Rejected> {
        if self.input.len() > 0 {
            return Poll::Pending;
        }

        match ready!(self.input.poll_fill(&mut *self.stream, task, OWN_BYTES)) {
            Ok(0) => Poll::Ready(Rejected::Ended("connection_lost")),
            Ok(_) => Poll::Pending,
            Err(error) => Poll::Ready(Rejected::of_stream(&error)),
        }
    }

    /// Gives back the memory of the login's packets. Only the bytes behind them are kept, of which
    /// there are at most [`OWN_BYTES`].
    pub(super) fn release_login_memory(&mut self) {
        self.input.compact();
        self.lease.set(0);
    }

    /// Grows the full buffer of a large packet. Under pressure this waits for the whole rest of the
    /// packet, so that a login waits only once.
    async fn make_room(&mut self) {
        let share = self.lease.share().clone();
        let covered = OWN_BYTES + self.lease.bytes();
        let step = (self.input.len() + self.input.growth()).saturating_sub(covered);
        if step > 0 && (share.is_pressed() || !self.lease.try_grow(step)) {
            let rest = self.input.len() + self.input.missing() - covered;
            self.lease.merge(share.take(rest).await);
        }
        self.input.make_room();
    }

    async fn fill(&mut self) -> Result<(), Rejected> {
        if self.input.len() == self.input.capacity().max(OWN_BYTES) {
            self.make_room().await;
        }
        let room = self.input.capacity().max(OWN_BYTES) - self.input.len();
        let Self { stream, input, .. } = self;
        let read = poll_fn(|task| input.poll_fill(&mut **stream, task, room));
        match read.await {
            Ok(0) => Err(Rejected::Ended("connection_lost")),
            Ok(_) => Ok(()),
            Err(error) => Err(Rejected::of_stream(&error)),
        }
    }
}
