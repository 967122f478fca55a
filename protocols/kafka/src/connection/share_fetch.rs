//! Watches the connection while a ShareFetch waits.

use std::pin::pin;

use bytes::Bytes;
use tokio::io::AsyncRead;

use super::{End, Served};
use crate::{
    context::Call,
    frame::{FrameError, FrameReader},
    handlers,
};

/// Serves a ShareFetch. If the client disconnects, the fetch ends without acquiring records that
/// nobody would get. If another request follows, the fetch stops waiting for records, which is how
/// a gateway ends a probe.
pub(super) async fn serve<R: AsyncRead + Unpin>(
    frames: &mut FrameReader<R>,
    call: &Call<'_>,
    correlation: i32,
    body: Bytes,
) -> Result<Served, End> {
    let hurry = call.drain.child_token();
    let mut serving = pin!(handlers::share::handle(call, &hurry, correlation, body));
    tokio::select! {
        biased;
        served = &mut serving => served,
        continues = frames.continues() => {
            if !continues {
                return Err(FrameError::Closed.into());
            }
            hurry.cancel();
            serving.await
        }
    }
}
