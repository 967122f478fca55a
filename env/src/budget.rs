//! Keeps one task's work from delaying the other tasks on the same worker.

/// The approximate amount of work, in bytes, after which a task that has not waited yields.
pub const TURN_BYTES: usize = 1 << 20;
/// The bytes that one of the 128 units of tokio's cooperative budget stands for.
const UNIT_BYTES: usize = TURN_BYTES / 128;

/// Charges the current task for having copied, checked or decompressed `bytes`, and yields if that
/// ends the task's turn. Each wait starts a new turn, so a task that waits regularly never yields
/// here.
pub async fn charge_work(bytes: usize) {
    for _ in 0..bytes.min(TURN_BYTES) / UNIT_BYTES {
        tokio::task::coop::consume_budget().await;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    #[tokio::test]
    async fn task_yields_after_a_turn_of_work_and_not_before() {
        let yields = |bytes: usize| {
            let mut context = Context::from_waker(Waker::noop());
            pin!(charge_work(bytes)).poll(&mut context).is_pending()
        };
        assert!(!yields(TURN_BYTES / 2));
        assert!(yields(TURN_BYTES));
        tokio::task::yield_now().await;
        assert!(!yields(TURN_BYTES / 2));
    }
}
