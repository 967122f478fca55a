//! Long loops over sessions or filters yield to other tasks.

use crate::limits::FILTERS_PER_STEP;

/// Yields to other tasks at regular counts of `handled`, because a packet may have hundreds of
/// thousands of filters.
pub(crate) async fn pace(handled: usize) {
    if handled > 0 && handled.is_multiple_of(FILTERS_PER_STEP) {
        tokio::task::yield_now().await;
    }
}
