//! An MQTT 3.1.1 client that speaks in bytes.

use std::time::Duration;

use mainstem_env::{Env, Stream};
use mainstem_tests::mqtt::{RemainingLength, connect_with, packet, publish, subscribe};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::{kafka::Gone, node::Door};

/// The protocol level of MQTT 3.1.1.
pub(crate) const LEVEL: u8 = 4;

pub(crate) type Incoming = ReadHalf<Box<dyn Stream>>;
pub(crate) type Outgoing = WriteHalf<Box<dyn Stream>>;

/// A packet from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Packet {
    /// Whether there was a session.
    ConnAck(bool),
    Publish {
        topic: String,
        qos: u8,
        id: u16,
        payload: String,
        retain: bool,
    },
    PubAck(u16),
    PubRec(u16),
    PubRel(u16),
    PubComp(u16),
    SubAck(u16, u8),
    PingResp,
}

/// A connection.
pub(crate) struct Mqtt {
    stream: Box<dyn Stream>,
    client: String,
}

// === impl Mqtt ===

impl Mqtt {
    /// Connects; whether the server had a session. Refused is gone.
    pub(crate) async fn connect(
        door: &Door,
        client: &str,
        clean: bool,
    ) -> Result<(Self, bool), Gone> {
        Self::connect_with(door, client, clean, 0).await
    }

    /// The same with a keep alive.
    pub(crate) async fn connect_with(
        door: &Door,
        client: &str,
        clean: bool,
        keep_alive_s: u16,
    ) -> Result<(Self, bool), Gone> {
        let flags = u8::from(clean) << 1;
        let connect = connect_with(client, LEVEL, flags, keep_alive_s, &[]);
        Self::open(door, client, &connect).await
    }

    /// Connects with the packet `connect`.
    pub(crate) async fn open(
        door: &Door,
        client: &str,
        connect: &[u8],
    ) -> Result<(Self, bool), Gone> {
        let stream = door.dial_mqtt().await.ok_or(Gone)?;
        let client = client.to_owned();
        let mut this = Self { stream, client };
        this.send(connect).await?;
        match this.receive().await? {
            Packet::ConnAck(present) => Ok((this, present)),
            other => panic!("{other:?} instead of a CONNACK"),
        }
    }

    pub(crate) async fn publish(
        &mut self,
        (topic, qos, id): (&str, u8, u16),
        payload: &str,
        dup: bool,
    ) -> Result<(), Gone> {
        let flags = u8::from(dup) << 3 | qos << 1;
        self.send(&publish(
            LEVEL,
            flags,
            topic.as_bytes(),
            id,
            payload.as_bytes(),
        ))
        .await
    }

    /// A retained publish at QoS 1.
    pub(crate) async fn retain(&mut self, topic: &str, id: u16, payload: &str) -> Result<(), Gone> {
        self.send(&publish(
            LEVEL,
            0b011,
            topic.as_bytes(),
            id,
            payload.as_bytes(),
        ))
        .await
    }

    pub(crate) async fn retain_at_qos_0(&mut self, topic: &str, payload: &str) -> Result<(), Gone> {
        self.send(&publish(
            LEVEL,
            0b001,
            topic.as_bytes(),
            0,
            payload.as_bytes(),
        ))
        .await
    }

    pub(crate) async fn subscribe(&mut self, id: u16, filter: &str, qos: u8) -> Result<(), Gone> {
        self.send(&subscribe(LEVEL, id, filter.as_bytes(), qos))
            .await
    }

    pub(crate) async fn pub_ack(&mut self, id: u16) -> Result<(), Gone> {
        self.send(&packet(0x40, &id.to_be_bytes())).await
    }

    pub(crate) async fn pub_rec(&mut self, id: u16) -> Result<(), Gone> {
        self.send(&packet(0x50, &id.to_be_bytes())).await
    }

    pub(crate) async fn pub_rel(&mut self, id: u16) -> Result<(), Gone> {
        self.send(&packet(0x62, &id.to_be_bytes())).await
    }

    pub(crate) async fn pub_comp(&mut self, id: u16) -> Result<(), Gone> {
        self.send(&packet(0x70, &id.to_be_bytes())).await
    }

    pub(crate) async fn ping(&mut self) -> Result<(), Gone> {
        self.send(&packet(0xc0, &[])).await
    }

    pub(crate) async fn disconnect(&mut self) -> Result<(), Gone> {
        self.send(&packet(0xe0, &[])).await
    }

    async fn send(&mut self, packet: &[u8]) -> Result<(), Gone> {
        self.stream.write_all(packet).await.map_err(|_| Gone)
    }

    /// The next packet. Not to be cancelled and called again.
    pub(crate) async fn receive(&mut self) -> Result<Packet, Gone> {
        let first = self.stream.read_u8().await.map_err(|_| Gone)?;
        self.receive_rest(first).await
    }

    /// The same with a keep-alive: it pings after `silence`, and gives the connection up after as long again.
    pub(crate) async fn receive_or_ping(
        &mut self,
        env: &Env,
        silence: Duration,
    ) -> Result<Packet, Gone> {
        let first = env.timeout(silence, self.stream.read_u8()).await;
        let packet = async {
            match first {
                Ok(first) => self.receive_rest(first.map_err(|_| Gone)?).await,
                Err(_) => {
                    self.ping().await?;
                    self.receive().await
                }
            }
        };
        env.timeout(silence, packet).await.map_err(|_| Gone)?
    }

    /// The next packet, or `None` if no packet begins within `time`.
    pub(crate) async fn receive_within(
        &mut self,
        env: &Env,
        time: Duration,
    ) -> Result<Option<Packet>, Gone> {
        let Ok(first) = env.timeout(time, self.stream.read_u8()).await else {
            return Ok(None);
        };
        self.receive_rest(first.map_err(|_| Gone)?).await.map(Some)
    }

    async fn receive_rest(&mut self, first: u8) -> Result<Packet, Gone> {
        let packet = read_rest(&mut self.stream, first).await?;
        tracing::debug!(client = self.client, ?packet, "received");
        Ok(packet)
    }

    /// Splits the connection, for a client that reads while it writes.
    pub(crate) fn split(self) -> (Incoming, Outgoing) {
        tokio::io::split(self.stream)
    }
}

/// Reads the next packet of a split connection.
pub(crate) async fn read_packet(stream: &mut Incoming) -> Result<Packet, Gone> {
    let first = stream.read_u8().await.map_err(|_| Gone)?;
    read_rest(stream, first).await
}

async fn read_rest(stream: &mut (impl AsyncRead + Unpin), first: u8) -> Result<Packet, Gone> {
    let mut length = RemainingLength::default();
    let length = loop {
        let digit = stream.read_u8().await.map_err(|_| Gone)?;
        if let Some(length) = length.push(digit) {
            break length;
        }
    };
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.map_err(|_| Gone)?;
    decode(first, &body)
}

fn decode(first: u8, body: &[u8]) -> Result<Packet, Gone> {
    let id = |at: usize| u16::from_be_bytes([body[at], body[at + 1]]);
    Ok(match first >> 4 {
        // A refusal is followed by the close.
        2 if body[1] != 0 => return Err(Gone),
        2 => Packet::ConnAck(body[0] & 1 == 1),
        3 => {
            let topic_end = 2 + usize::from(id(0));
            let qos = (first >> 1) & 3;
            let payload_at = topic_end + if qos > 0 { 2 } else { 0 };
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
            Packet::Publish {
                topic: text(&body[2..topic_end]),
                qos,
                id: if qos > 0 { id(topic_end) } else { 0 },
                payload: text(&body[payload_at..]),
                retain: first & 1 == 1,
            }
        }
        4 => Packet::PubAck(id(0)),
        5 => Packet::PubRec(id(0)),
        6 => Packet::PubRel(id(0)),
        7 => Packet::PubComp(id(0)),
        9 => Packet::SubAck(id(0), body[2]),
        13 => Packet::PingResp,
        kind => panic!("packet type {kind} from a server"),
    })
}
