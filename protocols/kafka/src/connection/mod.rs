//! One connection: requests in, responses out in the same order.
//!
//! ```text
//!  socket ─► FrameReader ─► gate ─► decode ─► handler ─┐
//!                                                      ▼
//!  socket ◄── vectored write ◄── [ answers in order, bounded ]
//! ```
//!
//! A Produce request enqueues its batches in the logs and leaves a future in the response queue, so
//! that many Produce requests are in flight at once. Every other request waits until the queue is
//! empty, and is answered before the next request is read, as Kafka's clients expect.
//!
//! The [`login`] comes first. The resulting [`Session`] ends the connection when the login is
//! revoked or its token expires, even while a request waits.

mod in_flight;
mod login;
mod session;
mod share_fetch;
mod writer;

use std::{
    convert::Infallible,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use kafka_protocol::messages::ApiKey;
use mainstem_broker_kafka::{
    Caller, ErrorCode, Origin, Protocol, ShareConnection,
    security::{LoginError, Revocation, TooManyConnections},
};
use mainstem_config::SaslMechanism;
use mainstem_env::BoxFuture;
use mainstem_net::{Connection, PendingLogin};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};
use tokio_util::sync::CancellationToken;

use self::{
    in_flight::InFlight,
    session::{Client, Session},
};
use crate::{
    api::{self, APIS, Api},
    chain::Chain,
    context::{Call, Context},
    fetch::kept::KeptLookups,
    frame::{Frame, FrameError, FrameLimits, FrameReader},
    gateway::{self, Job, Upstreams},
    handlers,
    header::{Header, Prefix},
    memory::RequestMemory,
    prompt_acks::{AckWish, PromptAcks},
    record_memory::RecordMemory,
    rejections::{self, ErrorLog},
    throttle::Throttle,
    wire::DecodeError,
};

/// The most requests of a connection whose responses are not written yet.
const RESPONSES_WAITING_MAX: usize = 128;
/// The most bytes of a client id that a connection keeps.
const CLIENT_ID_BYTES_MAX: usize = 1024;
/// The pause after a fetch that found no records and had no memory to wait for any. The client would
/// otherwise fetch in a tight loop.
const UNPARKED_PAUSE: Duration = Duration::from_millis(100);

/// The final result of a request.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// A response is sent.
    Send(Chain),
    /// No response is sent (acks=0).
    Silent,
    /// The connection is closed (acks=0 and an error).
    Close(End),
}

/// A request's outcome, or a future of the outcome.
pub(crate) enum Answer {
    Ready(Outcome),
    Pending(BoxFuture<'static, Outcome>),
}

/// The return value of a handler.
pub(crate) struct Served {
    pub(crate) answer: Answer,
    /// The memory of the response's records, held until the response is written. `None` without
    /// records.
    pub(crate) lease: Option<RecordMemory>,
}

/// The reason why a connection reads no further request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    /// The node drains.
    #[error("the node is shutting down")]
    Drain,
    /// The byte stream ended or is broken.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A request is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// A response could not be encoded, which is the server's fault.
    #[error("failed to encode response: {0}")]
    Encode(String),
    /// The client does not read its responses.
    #[error("timed out writing a response")]
    Unread,
    /// A batch with acks=0 was rejected, and closing is the only way to report the error.
    #[error("rejected a batch for {partition} with acks=0: {cause}")]
    Unacknowledged { partition: String, cause: String },
    /// At a gateway: the client must reconnect, and send its batches again in order.
    #[error("the leader has changed, and a batch would overtake an earlier one that has failed")]
    Overtaking,
    /// The credentials are wrong or banned, or the node is too busy to check them.
    #[error("authentication failed: {0}")]
    Login(#[from] LoginError),
    /// A re-authentication differs from the first login.
    #[error("re-authentication failed: {0}")]
    Renewal(&'static str),
    /// The client asked for a mechanism that is not enabled.
    #[error("the SASL mechanism is not in sasl.enabled.mechanisms")]
    Mechanism,
    /// A request of this API arrived out of order during the SASL login.
    #[error("unexpected {0} request before the SASL login is complete")]
    NoLogin(&'static str),
    /// The login took too long.
    #[error("no login within mainstem.auth.timeout.ms")]
    LoginTimeout,
    /// The client did not re-authenticate in time.
    #[error("the login has expired")]
    Expired,
    /// The user was removed, the password was changed, the client is banned, or its certificate is
    /// revoked.
    #[error("the login is revoked: {0:?}")]
    Revoked(Revocation),
    /// The client has reached its connection limit.
    #[error(transparent)]
    Connections(#[from] TooManyConnections),
    /// The client's address connects too often.
    #[error("the connection_creation_rate quota is exceeded")]
    ConnectionRate,
}

/// A request of a known API, before the body is examined.
#[derive(Debug, Clone, Copy)]
struct Request {
    /// The index of the API in the table.
    index: usize,
    version: i16,
    correlation: i32,
    began: Duration,
}

/// An entry in the queue of responses.
struct QueuedResponse {
    api: usize,
    began: Duration,
    served: Served,
    memory: RequestMemory,
}

/// The state that the reading half and the writing half share.
struct ConnectionState {
    context: Arc<Context>,
    listener: Arc<str>,
    origin: Option<Origin>,
    drain: CancellationToken,
    in_flight: InFlight,
    kept: KeptLookups,
    share: ShareConnection,
    ack_wish: AckWish,
}

/// The reading half.
struct RequestReader<'a, R> {
    shared: &'a ConnectionState,
    frames: FrameReader<R>,
    answers: mpsc::Sender<QueuedResponse>,
    client: &'a mut Client,
}

/// Serves a connection that came through `listener`, until either side closes the connection.
pub(crate) async fn serve(context: Arc<Context>, listener: Arc<str>, connection: Connection) {
    let Connection {
        stream,
        peer,
        id,
        drain,
        pending,
    } = connection;
    let mut client = Client::new(Caller::anonymous(Protocol::Kafka, peer, ""));
    let upstreams = || Upstreams::new(context.broker.image().gateway_generation);
    client.upstreams = context.broker.is_gateway().then(upstreams);
    let shared = ConnectionState::new(context, listener, &drain);
    let wish = shared.ack_wish.clone();
    let (input, output) = tokio::io::split(PromptAcks { stream, wish });
    pipeline(&shared, id, input, output, &mut client, Some(pending)).await;
    if drain.is_cancelled() {
        shared.share.interrupt();
    }
}

/// Serves each channel that a gateway opens as a connection whose client is logged in.
pub(crate) fn serve_gateways(context: &Arc<Context>) {
    // The broker keeps the callback and the context keeps the broker, so a strong reference would
    // be a cycle.
    let weak = Arc::downgrade(context);
    context
        .broker
        .serve_tunnels(Box::new(move |caller, channel| {
            let Some(context) = weak.upgrade() else {
                return;
            };
            // Without an origin the channel lacks the user's id, and the name may have passed to
            // another user.
            if channel.origin().is_none() {
                return;
            }

            // No broker has a listener of this name, so no response has a leader hint.
            let mut shared = ConnectionState::new(context.clone(), Arc::from(""), channel.ending());
            shared.origin = channel.origin().cloned();
            context.env.spawn("relayed connection", async move {
                let mut client = Client::new(caller);
                client.is_relayed = true;
                pipeline(&shared, channel.id(), &channel, &channel, &mut client, None).await;
            });
        }));
}

fn is_fetch(key: ApiKey) -> bool {
    matches!(key, ApiKey::Fetch | ApiKey::ShareFetch)
}

/// Runs the reading half and the writing half. A relayed connection has no `pending` login.
async fn pipeline(
    shared: &ConnectionState,
    id: u64,
    input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
    client: &mut Client,
    pending: Option<PendingLogin>,
) {
    let (answers, queue) = mpsc::channel(RESPONSES_WAITING_MAX);
    let kafka = &shared.context.config.kafka;
    let limits = FrameLimits {
        frame_bytes_max: kafka.request_bytes_max,
        idle: Duration::from_millis(kafka.connections_idle_ms),
    };
    let env = shared.context.env.clone();
    let requests = RequestReader {
        shared,
        frames: FrameReader::new(env, input, limits, &shared.context.requests)
            .with_ack_wish(shared.ack_wish.clone()),
        answers,
        client: &mut *client,
    };

    let mut writing = Box::pin(writer::write_responses(shared, output, queue));
    // The writer is polled first, so that ready responses go out before more requests are read.
    let (end, is_writing) = tokio::select! {
        biased;
        written = &mut writing => (written.err(), false),
        Err(end) = Box::pin(requests.run(pending)) => {
            let is_writing = !end.forfeits_responses();
            (Some(end), is_writing)
        }
    };

    let report = |end| rejections::closed(&shared.context.metrics, &client.caller, id, &end);
    if let Some(end) = end {
        report(end);
    }
    // Accepted requests are still answered. The queue is closed, so the writer ends.
    if is_writing && let Err(end) = writing.await {
        report(end);
    }
}

// === impl RequestReader ===

impl<R: AsyncRead + Unpin> RequestReader<'_, R> {
    async fn run(mut self, pending: Option<PendingLogin>) -> Result<Infallible, End> {
        let context = &self.shared.context;
        let mut session = match pending {
            Some(pending) => Box::pin(self.accept(pending)).await?,
            None => Session::default(),
        };
        loop {
            let (handshake, mechanism) = tokio::select! {
                biased;
                end = session.ended(&context.env) => return Err(end),
                renewal = self.serve_session(&session) => renewal?,
            };
            session = Box::pin(self.reauthenticate(handshake, mechanism)).await?;
        }
    }

    /// Charges a new connection to its quota, and runs the login.
    async fn accept(&mut self, pending: PendingLogin) -> Result<Session, End> {
        let context = &self.shared.context;
        let wait = context
            .broker
            .quotas()
            .accept(self.client.caller.address.ip())
            .ok_or(End::ConnectionRate)?;
        self.mute(wait).await;

        let limit = Duration::from_millis(context.config.security.login_timeout_ms)
            .saturating_sub(pending.elapsed + wait);
        self.log_in(pending, limit).await
    }

    /// Serves requests until the client begins to re-authenticate. Returns the SaslHandshake frame,
    /// and the mechanism that the client must ask for.
    async fn serve_session(&mut self, session: &Session) -> Result<(Bytes, SaslMechanism), End> {
        loop {
            self.shared.in_flight.room().await;
            let frame = tokio::select! {
                biased;
                () = self.shared.drain.cancelled() => return Err(End::Drain),
                frame = self.frames.next() => frame?,
                never = self.shared.kept.expire(&self.shared.context.env) => match never {},
            };
            if let Some(mechanism) = session.renewable_by()
                && login::is_handshake(&frame.bytes)
            {
                // The limit of login frames applies, because this frame is decoded outside the
                // request memory.
                let bytes_max = self.shared.context.config.security.login_request_bytes_max;
                return match frame.bytes.len() {
                    length if length > bytes_max => {
                        Err(FrameError::LoginLength(length as i32).into())
                    }
                    _ => Ok((frame.bytes, mechanism)),
                };
            }
            let pause = self.serve_request(session, frame).await?;
            self.mute(pause).await;
        }
    }

    /// Serves one request. Returns the time for which the client is throttled.
    async fn serve_request(&mut self, session: &Session, frame: Frame) -> Result<Duration, End> {
        let shared = self.shared;
        let context = &shared.context;
        let Frame { bytes, mut memory } = frame;
        let request = self.identify(session, &bytes)?;
        session.check(request.began)?;
        self.client.start_metering(context)?;

        // The writer lives as long as this half, so the queue is open.
        let place = self.answers.reserve().await.map_err(|_| End::Drain)?;
        let key = request.api().key;
        if key != ApiKey::Fetch {
            shared.kept.clear();
        }
        if key != ApiKey::Produce {
            shared.in_flight.idle().await;
        }

        let mut call = shared.call(self.client, request);
        let served = if let Some(fallback) = request.unsupported(context)? {
            fallback
        } else {
            let api = request.api().name;
            let version = call.version;
            let client = &call.caller.client_id;
            tracing::debug!(api, version, %client, "kafka request");

            let frame_bytes = bytes.len();
            let (body, cost) = request.body(bytes)?;
            memory.grow(cost).await;
            call.may_park = is_fetch(key) && memory.try_park();

            let correlation = request.correlation;
            let began = request.began;
            if let Some(upstreams) = &self.client.upstreams {
                let job = Job {
                    context,
                    call: &call,
                    upstreams,
                    correlation,
                    began,
                    frame_bytes,
                };
                tokio::select! {
                    biased;
                    served = Box::pin(gateway::serve(&job, body)) => served?,
                    () = self.frames.closed(), if gateway::waits(key) => Err(FrameError::Closed)?,
                }
            } else if key == ApiKey::Produce {
                let begun = pin!(handlers::produce::begin(
                    context,
                    &call,
                    correlation,
                    body,
                    frame_bytes,
                    began
                ));
                let pending = call.throttle.timed(&context.env, begun).await?;
                pending.into_served(call.throttle.time_ms())
            } else if key == ApiKey::ShareFetch {
                Box::pin(share_fetch::serve(
                    &mut self.frames,
                    &call,
                    correlation,
                    body,
                ))
                .await?
            } else {
                Box::pin(handlers::serve(&call, correlation, body)).await?
            }
        };

        let has_records = served.lease.is_some();
        shared.in_flight.add(memory.bytes());
        place.send(QueuedResponse::new(request, served, memory));

        let mut pause = call.throttle.time();
        if has_records {
            // The next request of a consumer that does not read must hold no request memory.
            shared.in_flight.idle().await;
        } else if is_fetch(key) && !call.may_park {
            pause = pause.max(UNPARKED_PAUSE);
        }
        self.client.has_fetched |= is_fetch(key);
        Ok(pause)
    }

    /// Parses the prefix that all requests share, and finds the API.
    fn identify(&mut self, session: &Session, frame: &[u8]) -> Result<Request, End> {
        let context = &self.shared.context;
        let began = context.env.now();
        let Prefix {
            key,
            version,
            correlation,
        } = Prefix::parse(frame)?;
        // The client id is set first, so that the log names the client of an unsupported request.
        if let Ok(client_id) = Header::client_id(frame) {
            let client_id = &client_id[..client_id.floor_char_boundary(CLIENT_ID_BYTES_MAX)];
            self.client.set_id(session, client_id);
        }
        let (index, _) = api::find(key).ok_or(DecodeError::Unsupported { key, version })?;
        context.metrics.began(index);
        Ok(Request {
            index,
            version,
            correlation,
            began,
        })
    }

    /// Pauses reading for `pause`, but for no longer than a connection may be idle.
    async fn mute(&mut self, pause: Duration) {
        if pause.is_zero() {
            return;
        }
        self.shared.kept.clear();
        let context = &self.shared.context;
        let idle = Duration::from_millis(context.config.kafka.connections_idle_ms);
        let sleep = context.env.sleep(pause.min(idle));
        self.shared.drain.run_until_cancelled(sleep).await;
    }
}

// === impl ConnectionState ===

impl ConnectionState {
    fn new(context: Arc<Context>, listener: Arc<str>, drain: &CancellationToken) -> Self {
        Self {
            context,
            listener,
            origin: None,
            // The connection has its own token, because a request may cancel the token.
            drain: drain.child_token(),
            in_flight: InFlight::default(),
            kept: KeptLookups::default(),
            share: ShareConnection::default(),
            ack_wish: AckWish::default(),
        }
    }

    fn call<'a>(&'a self, client: &'a Client, request: Request) -> Call<'a> {
        Call {
            context: &self.context,
            caller: &client.caller,
            listener: &self.listener,
            origin: self.origin.as_ref(),
            api: request.index,
            version: request.version,
            drain: &self.drain,
            errors: ErrorLog::default(),
            throttle: Throttle::new(client.meter.as_ref()),
            has_fetched: client.has_fetched,
            may_park: false,
            kept: &self.kept,
            share: &self.share,
            view: OnceLock::new(),
        }
    }
}

// === impl Request ===

impl Request {
    fn api(self) -> &'static Api {
        &APIS[self.index]
    }

    /// Returns `None` if the request's version is served. Otherwise ApiVersions gets a fallback
    /// response, and any other API ends the connection.
    fn unsupported(self, context: &Context) -> Result<Option<Served>, End> {
        let api = self.api();
        let version = self.version;
        if api.serves(version) {
            return Ok(None);
        }

        let key = api.key as i16;
        let chain = handlers::api_versions::fallback(api, self.correlation)
            .ok_or(DecodeError::Unsupported { key, version })?;
        let code = ErrorCode::UnsupportedVersion;
        context.metrics.error(self.index, code);
        Ok(Some(Served::ready(Outcome::Send(chain))))
    }

    /// Passes the body through the gate. Returns the body, and the bytes of memory that decoding
    /// takes.
    fn body(self, frame: Bytes) -> Result<(Bytes, usize), DecodeError> {
        let header = Header::parse(self.api(), self.version, &frame)?;
        let body = frame.slice(header.body);
        let cost = crate::bounded::check(self.api(), self.version, &body)?;
        Ok((body, cost))
    }
}

// === impl QueuedResponse ===

impl QueuedResponse {
    fn new(request: Request, served: Served, memory: RequestMemory) -> Self {
        Self {
            api: request.index,
            began: request.began,
            served,
            memory,
        }
    }
}

// === impl End ===

impl End {
    /// Whether the responses that are not written yet must be dropped.
    fn forfeits_responses(&self) -> bool {
        matches!(self, Self::Revoked(_) | Self::Expired | Self::LoginTimeout)
    }
}

// === impl Served ===

impl Served {
    /// Wraps an outcome that is available already.
    pub(crate) fn ready(outcome: Outcome) -> Self {
        Self {
            answer: Answer::Ready(outcome),
            lease: None,
        }
    }
}
