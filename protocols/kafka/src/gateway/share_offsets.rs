//! DescribeShareGroupOffsets at a gateway. The codec lacks this API's response, so the groups of
//! the brokers' responses are concatenated as bytes.

use std::pin::pin;

use bytes::Bytes;
use kafka_protocol::messages::{
    DescribeShareGroupOffsetsRequest,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
};
use mainstem_broker_kafka::Traffic;

use super::{Job, Route, encode_body, upstream};
use crate::{
    connection::{End, Outcome, Served},
    handlers::share_offsets::{self, Described, REQUEST_VERSION},
};

/// The route of the API.
pub(crate) const SHARE_OFFSETS: Route = Route::Relay(|job, body| Box::pin(serve(job, body)));

async fn serve(job: &Job<'_>, body: Bytes) -> Result<Served, End> {
    let call = job.call;
    let groups = share_offsets::decode(body)?;
    let work = pin!(gather(job, &groups));
    let described = call.throttle.timed(&job.context.env, work).await?;
    let frame = described.into_frame(job.correlation, call.throttle.time_ms());
    Ok(Served::ready(Outcome::Send(frame)))
}

/// Asks for one group after the other, which keeps the groups in order.
async fn gather(
    job: &Job<'_>,
    groups: &[DescribeShareGroupOffsetsRequestGroup],
) -> Result<Described, End> {
    let call = job.call;
    let mut all = Described::default();
    for group in groups {
        let asked = std::slice::from_ref(group);
        let mut frame = None;
        let broker = call.broker().groups().coordinator_of(&group.group_id).ok();
        if let Some(channel) = job.upstreams.channel(call, broker, Traffic::Control).await {
            let part = DescribeShareGroupOffsetsRequest::default().with_groups(asked.to_vec());
            upstream::send(call, &channel, encode_body(REQUEST_VERSION, &part)?).await;
            frame = upstream::receive(&channel).await;
        }
        let part = match frame {
            Some(frame) => Described::of_frame(&frame)?,
            None => Box::pin(share_offsets::describe(call, asked)).await,
        };
        all.count += part.count;
        all.groups.unsplit(part.groups);
    }
    Ok(all)
}
