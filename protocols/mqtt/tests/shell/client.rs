//! A client that speaks in bytes.

use std::time::Duration;

use mainstem_env::Env;
use mainstem_tests::mqtt::{RemainingLength, connect, subscribe};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// More than any test should have to wait.
const PATIENCE: Duration = Duration::from_secs(10);

pub(super) struct Client {
    pub(super) stream: DuplexStream,
    env: Env,
}

/// A packet: first byte and everything after the remaining length.
pub(super) type Packet = (u8, Vec<u8>);

// === impl Client ===

impl Client {
    pub(super) fn new(stream: DuplexStream) -> Self {
        Self {
            stream,
            env: Env::real(),
        }
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        self.stream
            .write_all(bytes)
            .await
            .expect("the server reads");
    }

    /// Connects, and expects success without a session.
    pub(super) async fn enter(mut self, level: u8, id: &str) -> Self {
        self.send(&connect(id, level)).await;
        let (first, body) = self.packet().await;
        assert_eq!((first, &body[..2]), (0x20, &[0, 0][..]), "CONNACK");
        self
    }

    pub(super) async fn raw(&mut self, bytes: &mut [u8]) {
        let read = self
            .env
            .timeout(PATIENCE, self.stream.read_exact(bytes))
            .await;
        read.expect("in time").expect("bytes");
    }

    pub(super) async fn packet(&mut self) -> Packet {
        let mut byte = [0];
        self.raw(&mut byte).await;
        let first = byte[0];
        let mut length = RemainingLength::default();
        let length = loop {
            self.raw(&mut byte).await;
            if let Some(length) = length.push(byte[0]) {
                break length;
            }
        };
        let mut body = vec![0; length];
        self.raw(&mut body).await;
        (first, body)
    }

    /// Everything until the server closes.
    pub(super) async fn rest(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let read = self
            .env
            .timeout(PATIENCE, self.stream.read_to_end(&mut bytes))
            .await;
        read.expect("closed in time").expect("bytes");
        bytes
    }

    /// Subscribes with MQTT 3.1.1 or 5 and expects that it is granted.
    pub(super) async fn subscribe(&mut self, level: u8, filter: &str, qos: u8) {
        self.send(&subscribe(level, 77, filter.as_bytes(), qos))
            .await;
        let (first, body) = self.packet().await;
        assert_eq!((first, body.last()), (0x90, Some(&qos)), "SUBACK");
    }

    /// PINGREQ and its answer: what was sent before is taken in.
    pub(super) async fn ping(&mut self) {
        self.send(&[0xC0, 0]).await;
        assert_eq!(self.packet().await, (0xD0, vec![]));
    }
}
