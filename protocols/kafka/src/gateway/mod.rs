//! Requests at a gateway, which leads and coordinates nothing.
//!
//! ```text
//!                    ┌─ part ─► channel ─► broker 1's own handler ─┐
//!  request ─► split ─┼─ part ─► channel ─► broker 2's own handler ─┼─► merge ─► response
//!                    └─ part without a reachable broker ─► here ───┘
//! ```
//!
//! Each row of the API table has a [`Route`]. A relayed request is [`split`] by the real leader or
//! coordinator, and each part travels on a channel that the broker serves as a connection of the
//! same client ([`upstream`]). So no API is implemented twice. A part that no broker responds to
//! goes to the gateway's own handler, which rejects the part like any node that is not the leader.
//!
//! ACLs are checked by the handler that serves a part. Quotas are charged at the gateway only.

mod merger;
mod order;
mod produce;
mod ranks;
pub(crate) mod share;
mod share_offsets;
mod split;
mod upstream;

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::ApiKey,
    protocol::{Decodable, Encodable, HeaderVersion},
};
use mainstem_broker_kafka::Traffic;
use mainstem_env::BoxFuture;

use self::{
    merger::{Merger, Relay},
    split::Relayed,
};
use crate::{
    connection::{Answer, End, Outcome, Served},
    context::{Call, Context},
    frame::LENGTH_BYTES,
    handlers,
};

pub(crate) use self::{share_offsets::SHARE_OFFSETS, upstream::Upstreams};

/// The way in which a gateway serves an API.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Route {
    /// The gateway's own handler serves the API, as any node can. Responses name nodes through the
    /// gateway's view.
    Local,
    /// The leaders serve the API, with several requests in flight.
    Pipeline,
    /// Leaders or coordinators serve the API; see [`relay`].
    Relay(for<'a> fn(&'a Job<'a>, Bytes) -> BoxFuture<'a, Result<Served, End>>),
}

/// One request at a gateway.
pub(crate) struct Job<'a> {
    pub(crate) context: &'a Arc<Context>,
    pub(crate) call: &'a Call<'a>,
    pub(crate) upstreams: &'a Upstreams,
    pub(crate) correlation: i32,
    pub(crate) began: Duration,
    pub(crate) frame_bytes: usize,
}

/// The route of an API whose requests are split and merged as `R` says.
pub(crate) const fn relay<R: Relayed>() -> Route {
    Route::Relay(|job, body| Box::pin(serve_relayed(job, body, Merger::<R>::decode)))
}

/// Whether requests of the API wait for other clients. Such a request ends when its own client
/// disconnects.
pub(crate) fn waits(key: ApiKey) -> bool {
    matches!(
        key,
        ApiKey::Fetch | ApiKey::ShareFetch | ApiKey::JoinGroup | ApiKey::SyncGroup
    )
}

/// Serves a request that has passed the gate.
pub(crate) async fn serve(job: &Job<'_>, body: Bytes) -> Result<Served, End> {
    match job.call.api().route {
        Route::Local => Box::pin(handlers::serve(job.call, job.correlation, body)).await,
        Route::Pipeline => Box::pin(produce::serve(job, body)).await,
        Route::Relay(serve) => serve(job, body).await,
    }
}

async fn serve_relayed(
    job: &Job<'_>,
    body: Bytes,
    decode: fn(i16, Bytes) -> Result<Box<dyn Relay>, End>,
) -> Result<Served, End> {
    let call = job.call;
    let env = &job.context.env;
    let mut relay = decode(call.version, body)?;
    call.throttle
        .timed(env, pin!(scatter(job, &mut *relay)))
        .await?;
    let chain = relay.respond(call, job.correlation)?;
    Ok(Served::ready(Outcome::Send(chain)))
}

/// Sends all parts before awaiting the first response, so that the brokers work concurrently.
async fn scatter(job: &Job<'_>, relay: &mut dyn Relay) -> Result<(), End> {
    let call = job.call;
    let mut sent = Vec::new();
    for (broker, body) in relay.split(call)? {
        let channel = job.upstreams.channel(call, broker, Traffic::Control).await;
        if let Some(channel) = &channel {
            upstream::send(call, channel, body.clone()).await;
        }
        sent.push((channel, body));
    }

    for (channel, body) in sent {
        let frame = match &channel {
            Some(channel) if waits(call.api().key) => {
                let frame = call.drain.run_until_cancelled(upstream::receive(channel));
                frame.await.unwrap_or_else(|| {
                    channel.close();
                    None
                })
            }
            Some(channel) => upstream::receive(channel).await,
            None => None,
        };

        match frame {
            Some(frame) => relay.merge(call, frame)?,
            None if relay.merge_incomplete(call) => {}
            None => {
                let served = Box::pin(handlers::serve(&call.unmetered(), 0, body)).await?;
                relay.merge(call, own_frame(served).await?)?;
            }
        }
    }
    Ok(())
}

/// Returns the response frame of one of the gateway's own handlers, without the length prefix.
async fn own_frame(served: Served) -> Result<Bytes, End> {
    let outcome = match served.answer {
        Answer::Ready(outcome) => outcome,
        Answer::Pending(outcome) => outcome.await,
    };
    match outcome {
        Outcome::Send(chain) => Ok(chain.to_bytes().slice(LENGTH_BYTES..)),
        Outcome::Close(end) => Err(end),
        Outcome::Silent => Err(End::Encode("a handler gave no response".to_owned())),
    }
}

fn encode_body<R: Encodable>(version: i16, request: &R) -> Result<Bytes, End> {
    let fail = |error| End::Encode(format!("{error:#}"));
    let mut body = BytesMut::with_capacity(request.compute_size(version).map_err(fail)?);
    request.encode(&mut body, version).map_err(fail)?;
    Ok(body.freeze())
}

/// Decodes a broker's response. Only nodes write these frames, so the frames need not pass the
/// gate.
fn decode_response<T: Decodable + HeaderVersion>(version: i16, mut frame: Bytes) -> Result<T, End> {
    use kafka_protocol::messages::ResponseHeader;
    ResponseHeader::decode(&mut frame, T::header_version(version))
        .and_then(|_| T::decode(&mut frame, version))
        .map_err(|error| End::Encode(format!("invalid response from a broker: {error:#}")))
}
