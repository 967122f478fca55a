//! A connection to one broker: pipelined requests, bounded responses, and a limit on silence.

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::{
    messages::{ApiKey, ApiVersionsRequest, FetchRequest, api_versions_response::ApiVersion},
    protocol::StrBytes,
};
use mainstem_env::{BoxFuture, Env};
use mainstem_kafka::client::{self, Call};
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::{accepted, sasl};
use crate::{
    condition::TRANSIT_BYTES_MIN,
    failure::{Failure, plain},
    remote::{Io, Remote, slow_line_time},
};

/// The time for which a broker that owes a response may send nothing, besides the request's [`slow_line_time`].
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);
const THROTTLE_MAX: Duration = Duration::from_secs(600);
/// The largest Fetch response, which holds at least one whole batch.
const FETCH_BYTES_MAX: usize = 32 << 20;
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 256 << 10;
/// The most API keys that are kept, which is more than Kafka will have.
const APIS_MAX: usize = 256;

/// A request whose response is outstanding.
struct Awaited {
    correlation_id: i32,
    version: i16,
    bytes: usize,
}

pub(super) struct Connection {
    pub(super) address: String,
    env: Env,
    io: Box<dyn Io>,
    client_id: StrBytes,
    apis: Vec<ApiVersion>,
    correlation_id: i32,
    output: VecDeque<Bytes>,
    must_flush: bool,
    input: BytesMut,
    awaited: VecDeque<Awaited>,
    /// The time since which the broker has been silent. A throttle moves this time into the future.
    silent_since: Duration,
    /// The time at which bytes of the oldest request or response last moved through the socket.
    moved_at: Duration,
    timer: Option<BoxFuture<'static, ()>>,
}

impl Connection {
    /// Connects, learns the broker's versions, and logs in.
    pub(super) async fn open(remote: &Remote, address: &str) -> Result<Self, Failure> {
        let mut connection = Self {
            address: address.to_owned(),
            env: remote.env.clone(),
            io: remote.connect(address).await?,
            client_id: StrBytes::from_string(remote.client_id.clone()),
            apis: vec![ApiVersion::default().with_api_key(ApiKey::ApiVersions as i16)],
            correlation_id: 0,
            output: VecDeque::new(),
            must_flush: false,
            input: BytesMut::new(),
            awaited: VecDeque::new(),
            silent_since: Duration::ZERO,
            moved_at: Duration::ZERO,
            timer: None,
        };

        let response = connection.call(&ApiVersionsRequest::default()).await;
        let versions = response.map_err(|mut failure| {
            failure.reason.push(
                "; check that this is a Kafka listener, and whether it needs TLS or a certificate",
            );
            failure
        })?;
        accepted(&address, versions.error_code, None)?;
        connection.apis = versions.api_keys.iter().take(APIS_MAX).cloned().collect();
        if !remote.spec.inbound.is_empty() {
            connection.version::<FetchRequest>()?;
        }

        Box::pin(sasl::log_in(remote, &mut connection)).await?;
        Ok(connection)
    }

    /// The highest version of `R` that both sides speak.
    pub(super) fn version<R: Call>(&self) -> Result<i16, Failure> {
        let shape = R::SHAPE;
        self.apis
            .iter()
            .find(|api| api.api_key == R::KEY)
            .filter(|api| api.min_version <= shape.max && shape.min <= api.max_version)
            .map(|api| api.max_version.min(shape.max))
            .ok_or_else(|| {
                Failure::blocked(plain!(
                    "{} does not support {} in versions {} to {}; a link needs Kafka 1.0 or later, \
                     and 2.4 or later for --create-topics",
                    self.address,
                    shape.name,
                    shape.min,
                    shape.max
                ))
            })
    }

    /// Uses no version of `R` above `max` from now on.
    pub(super) fn limit_version<R: Call>(&mut self, max: i16) {
        for api in self.apis.iter_mut().filter(|api| api.api_key == R::KEY) {
            api.max_version = api.max_version.min(max);
        }
    }

    /// Enqueues a request. The request is written while the connection is polled.
    pub(super) fn send<R: Call>(&mut self, request: &R) -> Result<(), Failure> {
        let version = self.version::<R>()?;
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let frame = client::encode(request, version, self.correlation_id, &self.client_id)
            .map_err(Failure::blocked_by)?;

        if self.awaited.is_empty() {
            self.note_activity(Duration::ZERO);
        }
        self.awaited.push_back(Awaited {
            correlation_id: self.correlation_id,
            version,
            bytes: frame.len(),
        });
        self.output.push_back(frame);
        Ok(())
    }

    /// Sends a request and waits for the response. No other request may be in flight.
    pub(super) async fn call<R: Call>(&mut self, request: &R) -> Result<R::Response, Failure> {
        self.send(request)?;
        poll_fn(|context| self.poll_response::<R>(context)).await
    }

    pub(super) fn in_flight(&self) -> usize {
        self.awaited.len()
    }

    /// The bytes of a response that is not complete.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.input.len()
    }

    /// Extends the limit on silence, because a broker that enforces a quota reads nothing for
    /// `throttle_ms`.
    pub(super) fn throttled(&mut self, throttle_ms: i32) {
        let throttle = Duration::from_millis(u64::try_from(throttle_ms).unwrap_or(0));
        self.note_activity(throttle.min(THROTTLE_MAX));
    }

    fn note_activity(&mut self, after: Duration) {
        self.moved_at = self.env.now();
        self.silent_since = self.silent_since.max(self.moved_at + after);
    }

    /// The time by which a slow line has carried the oldest request; `None` unless that request is large.
    pub(super) fn transit_end(&self) -> Option<Duration> {
        let bytes = self.awaited.front()?.bytes;
        (bytes >= TRANSIT_BYTES_MIN).then(|| self.moved_at + slow_line_time(bytes))
    }

    /// Polls for the response to the oldest request, which must be an `R`. Also fails if the broker
    /// closes an idle connection.
    pub(super) fn poll_response<R: Call>(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<R::Response, Failure>> {
        let bytes_max = if R::KEY == ApiKey::Fetch as i16 {
            FETCH_BYTES_MAX
        } else {
            RESPONSE_BYTES_MAX
        };

        let response = ready!(self.poll_frame(context, bytes_max)).and_then(|frame| {
            let awaited = self
                .awaited
                .pop_front()
                .ok_or_else(|| io::Error::other("unexpected response"))?;
            client::decode::<R>(awaited.version, awaited.correlation_id, frame)
                .map_err(io::Error::other)
        });
        let failure = |error| Failure::retry(plain!("{}: ", self.address).then(format!("{error}")));
        Poll::Ready(response.map_err(failure))
    }

    fn poll_frame(&mut self, context: &mut Context<'_>, max: usize) -> Poll<io::Result<Bytes>> {
        // A full socket does not keep responses from being read.
        let _ = self.poll_write(context)?;
        loop {
            let missing = missing_bytes(&self.input, max)?;
            if missing == 0 {
                let mut frame = std::mem::take(&mut self.input).freeze();
                frame.advance(4);
                return Poll::Ready(Ok(frame));
            }
            // The buffer grows with the bytes that arrive, not with the announced length.
            let room = missing.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            self.input.reserve(room);
            let mut input = (&mut self.input).limit(missing);
            let read = pin!(self.io.read_buf(&mut input)).poll(context)?;
            match read {
                Poll::Ready(0) => {
                    return Poll::Ready(Err(io::Error::other("the broker closed the connection")));
                }
                Poll::Ready(_) => self.note_activity(Duration::ZERO),
                Poll::Pending => return self.poll_silence(context).map(Err),
            }
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(frame) = self.output.front_mut() {
            let written = ready!(Pin::new(&mut self.io).poll_write(context, frame))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            frame.advance(written);
            if frame.is_empty() {
                self.output.pop_front();
            } else if self.output.len() == self.awaited.len() {
                // The broker cannot answer before reading the whole oldest request.
                self.note_activity(Duration::ZERO);
            }
            self.must_flush = true;
        }
        if self.must_flush {
            ready!(Pin::new(&mut self.io).poll_flush(context))?;
            self.must_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while let Some(oldest) = self.awaited.front() {
            let limit = SILENCE_MAX + slow_line_time(oldest.bytes);
            let left = (self.silent_since + limit).saturating_sub(self.env.now());
            if left.is_zero() {
                let text = format!("no response within {} s", limit.as_secs());
                return Poll::Ready(io::Error::other(text));
            }
            // One timer serves many requests, so the timer never exceeds the shortest limit.
            let env = &self.env;
            let timer = self
                .timer
                .get_or_insert_with(|| env.sleep(left.min(SILENCE_MAX)));
            ready!(timer.as_mut().poll(context));
            self.timer = None;
        }
        Poll::Pending
    }
}

/// The number of bytes that the frame that begins in `input` lacks, as far as is known.
fn missing_bytes(input: &[u8], bytes_max: usize) -> io::Result<usize> {
    let Some(length) = input.first_chunk() else {
        return Ok(4 - input.len());
    };
    let length = u32::from_be_bytes(*length) as usize;
    if length > bytes_max {
        let text = format!("a response of {length} bytes exceeds the limit of {bytes_max}");
        return Err(io::Error::other(text));
    }
    Ok(4 + length - input.len())
}
