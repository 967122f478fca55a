//! An ordinary MQTT client that publishes and subscribes at QoS 1.

use std::{
    collections::HashMap,
    future::{Future as _, poll_fn},
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use mainstem_env::{BoxFuture, Env};
use mainstem_mqtt::codec::{
    Ack, AckKind, Connect, Disconnect, PACKET_BYTES_MAX_DEFAULT, PacketId, Properties, PropertyId,
    PropertyWriter, PublishOut, QoS, ReasonCode, Subscribe, SubscribeOptions, Subscription,
    TopicFilter, TopicName, Utf8Str, Will,
    client::{self, ServerPacket},
};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};

use super::{
    frames::{Frames, Incoming},
    login::{self, CONNACK_WAIT, KEEP_ALIVE_S, Terms, explain, lost, malformed},
};
use crate::{
    client::{ClientError, Endpoint},
    failure::Failure,
    remote::{Io, Remote},
};

/// The least room in the buffer for one read. The room is small because a process may have thousands
/// of clients.
const READ_BYTES: usize = 4 << 10;
/// The unwritten bytes from which [`MqttClient::has_room`] is false.
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// The connection fails after this many PINGREQs in a row without a byte from the broker.
const SILENT_PINGS_MAX: u32 = 4;
/// The time that the broker has to close the connection after DISCONNECT.
const CLOSE_WAIT: Duration = Duration::from_secs(5);

/// The session that a client asks for.
#[derive(Debug, Clone, Default)]
pub struct MqttSession {
    pub client_id: String,
    /// If false, the session starts clean and ends with the connection.
    pub is_persistent: bool,
    /// The topic and the payload of a retained will.
    pub will: Option<(String, Bytes)>,
    /// The index of the URL's host to connect to, modulo the number of hosts.
    pub host: usize,
}

/// A packet from the broker. A `tag` is the one that [`MqttClient::publish`] was given.
#[derive(Debug)]
pub enum MqttEvent {
    Acknowledged {
        tag: u64,
    },
    Rejected {
        tag: u64,
        reason: String,
    },
    Subscribed,
    /// The payload of a message, which the client acknowledges by itself.
    Message(Bytes),
}

/// One connection. Packets are enqueued, and are written while [`MqttClient::next`] is polled.
pub struct MqttClient {
    env: Env,
    stream: Box<dyn Io>,
    frames: Frames,
    terms: Terms,
    output: BytesMut,
    must_flush: bool,
    /// The tag of each unanswered PUBLISH or SUBSCRIBE, by packet id.
    in_flight: HashMap<u16, u64>,
    packet_id: PacketId,
    ping: BoxFuture<'static, ()>,
    silent_pings: u32,
}

fn text(text: &str) -> Result<Utf8Str, Failure> {
    Utf8Str::copy_from(text).map_err(Failure::blocked_by)
}

async fn connect_packet(remote: &Remote, session: &MqttSession) -> Result<BytesMut, Failure> {
    let mut properties = PropertyWriter::new();
    if session.is_persistent {
        properties.u32(PropertyId::SessionExpiryInterval, u32::MAX);
    }

    let will = match &session.will {
        None => None,
        Some((topic, payload)) => Some(Will {
            topic: TopicName::parse(text(topic)?).map_err(Failure::blocked_by)?,
            payload: payload.clone(),
            qos: QoS::AtLeastOnce,
            retain: true,
            properties: Properties::EMPTY,
        }),
    };

    let password = remote.password().await?;
    let connect = Connect {
        version: login::version(&remote.spec),
        is_bridge: false,
        clean_start: !session.is_persistent,
        keep_alive_secs: KEEP_ALIVE_S,
        client_id: text(&session.client_id)?,
        will,
        username: remote.spec.user.as_deref().map(text).transpose()?,
        password: password.map(Bytes::from),
        properties: properties.finish(),
    };

    let mut bytes = BytesMut::new();
    client::encode_connect(&connect, &mut bytes).map_err(Failure::blocked_by)?;
    Ok(bytes)
}

impl MqttClient {
    /// Connects and logs in.
    ///
    /// # Errors
    /// The broker cannot be reached, rejects the login, or has no QoS 1.
    pub fn connect<'a>(
        endpoint: &'a Endpoint,
        session: &'a MqttSession,
    ) -> BoxFuture<'a, Result<Self, ClientError>> {
        Box::pin(async move {
            let remote = &endpoint.remote;
            let connect = connect_packet(remote, session).await?;
            let address = &remote.hosts[session.host % remote.hosts.len()];
            let mut stream = remote.connect(address).await?;

            let version = login::version(&remote.spec);
            let mut frames = Frames::new(version, PACKET_BYTES_MAX_DEFAULT as usize);
            let exchange = login::exchange(&mut stream, &mut frames, &connect);
            let answered = remote
                .env
                .timeout(CONNACK_WAIT, exchange)
                .await
                .unwrap_or_else(|elapsed| Err(Failure::retry(elapsed.to_string())));
            let connack = answered.map_err(login::unanswered)?;

            let terms = login::terms(&remote.spec, &connack, false)?;
            if terms.qos == QoS::AtMostOnce {
                return Err(ClientError(format!("{address} does not support QoS 1")));
            }

            // The login's large buffer is replaced by a small one.
            frames.buffer = BytesMut::from(&frames.buffer[..]);
            Ok(Self {
                env: remote.env.clone(),
                stream,
                frames,
                terms,
                output: BytesMut::new(),
                must_flush: false,
                in_flight: HashMap::new(),
                packet_id: PacketId::FIRST,
                ping: remote.env.sleep(terms.keep_alive / 2),
                silent_pings: 0,
            })
        })
    }

    /// Whether the client may publish or subscribe now. If not, an event will make room.
    pub fn has_room(&self) -> bool {
        self.in_flight.len() < self.terms.window && self.output.len() < OUTPUT_BYTES_MAX
    }

    /// Whether the broker has answered every publish and subscription.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Enqueues a message. The broker's answer will carry `tag`.
    ///
    /// # Errors
    /// The client has no room, or the message is larger than the broker accepts.
    pub fn publish(&mut self, topic: &str, payload: &Bytes, tag: u64) -> Result<(), ClientError> {
        self.enqueue_publish(topic, payload, tag, false)
    }

    /// Like [`MqttClient::publish`], with the RETAIN flag and the tag 0.
    pub fn publish_retained(&mut self, topic: &str, payload: &Bytes) -> Result<(), ClientError> {
        self.enqueue_publish(topic, payload, 0, true)
    }

    fn enqueue_publish(
        &mut self,
        topic: &str,
        payload: &Bytes,
        tag: u64,
        retain: bool,
    ) -> Result<(), ClientError> {
        let publish = PublishOut {
            dup: false,
            qos: QoS::AtLeastOnce,
            retain,
            topic,
            topic_alias: None,
            packet_id: Some(self.take_packet_id(tag)?),
            expiry_secs: None,
            subscription_ids: &[],
            properties: &[],
            payload,
        };
        let peer = &self.terms.peer;
        publish.encode(peer, &mut self.output).map_err(|_| {
            let limit = peer.packet_bytes_max;
            ClientError(format!("the broker accepts no packet above {limit} bytes"))
        })
    }

    /// Enqueues a subscription. If the broker rejects it, [`MqttClient::next`] fails.
    ///
    /// # Errors
    /// The client has no room, or the filter is malformed.
    pub fn subscribe(&mut self, filter: &str) -> Result<(), ClientError> {
        let subscription = Subscription {
            filter: TopicFilter::parse(text(filter)?).map_err(Failure::blocked_by)?,
            options: SubscribeOptions {
                qos: QoS::AtLeastOnce,
                ..SubscribeOptions::default()
            },
        };
        let subscribe = Subscribe {
            packet_id: self.take_packet_id(0)?,
            properties: Properties::EMPTY,
            subscriptions: vec![subscription],
        };
        let version = self.terms.peer.version;
        client::encode_subscribe(&subscribe, version, &mut self.output)
            .map_err(Failure::blocked_by)?;
        Ok(())
    }

    fn take_packet_id(&mut self, tag: u64) -> Result<PacketId, Failure> {
        if !self.has_room() {
            return Err(Failure::retry("too many packets are unanswered"));
        }
        self.packet_id = self.packet_id.next();
        while self.in_flight.contains_key(&self.packet_id.get()) {
            self.packet_id = self.packet_id.next();
        }
        self.in_flight.insert(self.packet_id.get(), tag);
        Ok(self.packet_id)
    }

    /// Writes the enqueued packets, keeps the connection alive, and waits for the next event. The
    /// future is cancel-safe.
    ///
    /// # Errors
    /// The connection has ended, or the broker has rejected a subscription.
    pub async fn next(&mut self) -> Result<MqttEvent, ClientError> {
        Ok(poll_fn(|context| self.poll_event(context)).await?)
    }

    /// Sends DISCONNECT, and waits briefly for the broker to close the connection.
    pub async fn disconnect(mut self) {
        let disconnect = Disconnect::new(ReasonCode::SUCCESS);
        let version = self.terms.peer.version;
        if client::encode_disconnect(&disconnect, version, &mut self.output).is_ok() {
            let env = self.env.clone();
            let closed = async { while self.next().await.is_ok() {} };
            // The connection is dropped in either case.
            let _ = env.timeout(CLOSE_WAIT, closed).await;
        }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Result<MqttEvent, Failure>> {
        loop {
            while let Some(incoming) = self.frames.next().map_err(malformed)? {
                if let Some(event) = self.handle(incoming)? {
                    return Poll::Ready(Ok(event));
                }
            }
            // A full socket does not keep packets from being read.
            let _ = self.poll_write(context).map_err(lost)?;
            self.frames.buffer.reserve(READ_BYTES);
            let read = pin!(self.stream.read_buf(&mut self.frames.buffer)).poll(context);
            match read.map_err(lost)? {
                Poll::Ready(0) => return Poll::Ready(Err(lost("the broker closed it"))),
                Poll::Ready(_) => self.silent_pings = 0,
                Poll::Pending => {
                    ready!(self.ping.as_mut().poll(context));
                    self.enqueue_ping()?;
                }
            }
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(written);
            self.must_flush = true;
        }
        if self.must_flush {
            ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.must_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn enqueue_ping(&mut self) -> Result<(), Failure> {
        if self.silent_pings == SILENT_PINGS_MAX {
            return Err(lost("the broker does not answer PINGREQ"));
        }
        self.silent_pings += 1;
        self.ping = self.env.sleep(self.terms.keep_alive / 2);
        client::encode_ping_req(&mut self.output);
        Ok(())
    }

    fn handle(&mut self, incoming: Incoming) -> Result<Option<MqttEvent>, Failure> {
        let packet = match incoming {
            Incoming::Packet(packet) => packet,
            Incoming::Unfit { packet_id, .. } => return self.acknowledge(packet_id).map(|()| None),
        };

        let event = match packet {
            ServerPacket::Publish(publish) => {
                self.acknowledge(publish.packet_id)?;
                MqttEvent::Message(publish.payload)
            }
            ServerPacket::PubAck(ack) => {
                let tag = self.answered(ack.packet_id)?;
                if ack.reason.is_error() {
                    let reason = explain(ack.reason, &ack.properties);
                    MqttEvent::Rejected { tag, reason }
                } else {
                    MqttEvent::Acknowledged { tag }
                }
            }
            ServerPacket::SubAck(suback) => {
                self.answered(suback.packet_id)?;
                // The reason code 1 grants QoS 1.
                if let Some(reason) = suback.reasons.iter().find(|reason| reason.0 != 1) {
                    let why = explain(*reason, &suback.properties);
                    let text = format!("the broker grants no subscription at QoS 1: {why}");
                    return Err(Failure::blocked(text));
                }
                MqttEvent::Subscribed
            }
            ServerPacket::PingResp => return Ok(None),
            ServerPacket::Disconnect(disconnect) => {
                return Err(lost(explain(disconnect.reason, &disconnect.properties)));
            }
            _ => return Err(malformed("a packet answers nothing that was sent")),
        };
        Ok(Some(event))
    }

    /// Returns the tag of the packet that the broker has answered.
    fn answered(&mut self, packet_id: PacketId) -> Result<u64, Failure> {
        let tag = self.in_flight.remove(&packet_id.get());
        tag.ok_or_else(|| malformed("an acknowledgement has an unknown packet id"))
    }

    fn acknowledge(&mut self, packet_id: Option<PacketId>) -> Result<(), Failure> {
        let Some(packet_id) = packet_id else {
            return Ok(());
        };
        let ack = Ack::new(packet_id, ReasonCode::SUCCESS);
        let encoded = ack.encode(AckKind::PubAck, &self.terms.peer, &mut self.output);
        encoded.map_err(Failure::blocked_by)
    }
}
