//! The channels of one client connection to the brokers, and the frames on them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::{BufMut, Bytes};
use mainstem_broker_kafka::{Channel, Traffic};
use mainstem_env::{Env, Timer};
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;

use super::{order::ProduceOrder, share::Sessions};
use crate::{chain::Chain, context::Call, frame::LENGTH_BYTES};

/// The most memory that is reserved for a response before the bytes arrive.
const RESERVED_BYTES_MAX: usize = 64 << 10;

/// The state of a client connection at a gateway. Dropping the value closes the channels, which
/// ends the waits at the brokers.
pub(crate) struct Upstreams {
    /// The gateway generation in which the client connected.
    pub(super) generation: u64,
    channels: Mutex<BTreeMap<(BrokerId, Traffic), Arc<Channel>>>,
    pub(super) order: Arc<ProduceOrder>,
    pub(super) shares: tokio::sync::Mutex<Sessions>,
}

// === impl Upstreams ===

impl Upstreams {
    pub(crate) fn new(generation: u64) -> Self {
        Self {
            generation,
            channels: Mutex::default(),
            order: Arc::default(),
            shares: tokio::sync::Mutex::default(),
        }
    }

    /// Drops all channels, so that later requests open new ones.
    pub(crate) fn close(&self) {
        self.channels.lock().clear();
    }

    /// Returns the open channel to `broker`, or opens one. `None` if there is no broker or the
    /// broker is unreachable.
    pub(super) async fn channel(
        &self,
        call: &Call<'_>,
        broker: Option<BrokerId>,
        traffic: Traffic,
    ) -> Option<Arc<Channel>> {
        let key = (broker?, traffic);
        let known = self.channels.lock().get(&key).cloned();
        if let Some(channel) = known.filter(|channel| !channel.ending().is_cancelled()) {
            return Some(channel);
        }
        let channel = self.open(call, key.0, traffic).await?;
        self.channels.lock().insert(key, channel.clone());
        Some(channel)
    }

    /// Opens a channel that no other request uses.
    pub(super) async fn open(
        &self,
        call: &Call<'_>,
        broker: BrokerId,
        traffic: Traffic,
    ) -> Option<Arc<Channel>> {
        let tunnels = &call.context.tunnels;
        let opening = tunnels.open(broker, traffic, call.caller, call.listener, self.generation);
        Box::pin(opening).await.map(Arc::new)
    }
}

/// Sends a request with the call's API, version and client id. Waits while the broker does not
/// read. A failure closes the channel, so [`receive`] reports the failure.
pub(super) async fn send(call: &Call<'_>, mut channel: &Channel, body: Bytes) {
    let api = call.api();
    let client_id = call.caller.client_id.as_bytes();
    let mut header = vec![0; LENGTH_BYTES];
    header.put_i16(api.key as i16);
    header.put_i16(call.version);
    // No correlation id is needed: a channel is ordered.
    header.put_i32(0);
    // The connection has truncated the client id to a length that fits.
    header.put_i16(client_id.len() as i16);
    header.put_slice(client_id);
    if call.version >= api.flexible_from {
        header.put_u8(0);
    }

    let length = u32::try_from(header.len() - LENGTH_BYTES + body.len()).unwrap_or(u32::MAX);
    header[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
    let mut chain = Chain::from(Bytes::from(header));
    chain.push(body);

    let env = &call.context.env;
    let mut timer = Timer::default();
    if chain.write(env, &mut timer, &mut channel).await.is_err() {
        channel.close();
    }
}

/// Reads the next response, without the length prefix. Returns `None` if the channel has ended, in
/// which case the request may or may not have been executed.
pub(super) async fn receive(mut channel: &Channel) -> Option<Bytes> {
    let length = channel.read_u32().await.ok()? as usize;
    let mut frame = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
    let mut rest = channel.take(length as u64);
    let read = rest.read_to_end(&mut frame).await.ok()?;
    (read == length).then(|| frame.into())
}

/// Like [`receive`], but also returns `None` if no byte of the response arrives for `silence_max`.
pub(super) async fn receive_while_moving(
    env: &Env,
    mut channel: &Channel,
    silence_max: Duration,
) -> Option<Bytes> {
    let length = env.timeout(silence_max, channel.read_u32()).await;
    let mut rest = channel.take(length.ok()?.ok()?.into());
    let mut frame = Vec::new();
    while rest.limit() > 0 {
        frame.reserve(RESERVED_BYTES_MAX.min(rest.limit() as usize));
        let read = env.timeout(silence_max, rest.read_buf(&mut frame)).await;
        if read.ok()?.ok()? == 0 {
            return None;
        }
    }
    Some(frame.into())
}
