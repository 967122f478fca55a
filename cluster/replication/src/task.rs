//! Background tasks that end with their component.

use mainstem_env::BoxFuture;
use tokio_util::sync::CancellationToken;

/// Runs `work` until `stop` is cancelled. The future is boxed, so that all tasks share one compiled
/// wrapper.
pub(crate) async fn until_stop(stop: CancellationToken, work: BoxFuture<'static, ()>) {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = work => {}
    }
}
