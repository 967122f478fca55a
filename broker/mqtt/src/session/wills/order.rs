//! Completes the effects of an ended connection in order: first the publishes, then the will
//! (I-MQTT-5, `../state/order.rs`).

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::Wills;
use crate::{
    limits::{WILL_HOLDS_CONNECTS, WILL_RETRY_FOR},
    session::state::{
        SessionEntry, SessionState,
        due_wills::DueWill,
        order::{Appends, Pending},
    },
    types::Will,
};

// === impl Wills ===

impl Wills {
    /// Completes the publishes of the connection that has ended, and then publishes `will`, in the
    /// background. Returns the signal to wait for, or `None` if nothing is pending.
    pub(crate) fn wind_up(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        will: Option<Box<Will>>,
    ) -> Option<Pending> {
        let will = will.map(|will| entry.state.lock().make_due(will));
        self.wind_up_due(entry, will)
    }

    /// Completes the publishes of the ended connection and then publishes a `will` that is already
    /// marked as due, in the background. Returns the signal to wait for, or `None` if nothing is
    /// pending.
    pub(crate) fn wind_up_due(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        will: Option<Arc<DueWill>>,
    ) -> Option<Pending> {
        let mut state = entry.state.lock();
        let appends = state.take_appends();
        if will.is_none() && appends.is_none() {
            return state.pending();
        }

        let (pending, work) = self.begin_wind_up(entry, &mut state, appends, will);
        drop(state);
        self.sessions.spawn_ending("mqtt will", work);
        Some(pending)
    }

    /// Makes the client's later effects wait for the `appends` and the `will` of an ended connection.
    /// Returns the signal for them, and the work that the caller must run to its end.
    pub(crate) fn begin_wind_up(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        state: &mut SessionState,
        appends: Option<Arc<Appends>>,
        will: Option<Arc<DueWill>>,
    ) -> (Pending, impl Future<Output = ()> + use<>) {
        let earlier = state.pending();
        let due_at = self.core.env.now();
        let pending = Pending {
            done: CancellationToken::new(),
            overdue_at: due_at + WILL_RETRY_FOR,
        };
        state.hold_until(pending.clone());
        let epoch = state.epoch();

        let unpublished = will
            .as_ref()
            .map(|_| self.unpublished.begin(due_at + WILL_HOLDS_CONNECTS));
        let done = pending.done.clone().drop_guard();
        let wills = self.clone();
        let entry = entry.clone();
        let work = async move {
            let _done = done;
            if let Some(earlier) = earlier {
                earlier.wait().await;
            }
            if let Some(appends) = appends {
                // An append that takes longer is waiting for replicas, and already has its position
                // in the log.
                let settled = appends.settle(&wills.metrics, &entry.client_id);
                let _ = wills.core.env.timeout(WILL_RETRY_FOR, settled).await;
            }
            let Some(due) = will else { return };
            let is_over = wills.publish_will(&entry, &due, due_at).await;
            drop(unpublished);
            if is_over {
                Box::pin(wills.delete_due_will(&entry, &due)).await;
            }
            entry.state.lock().settle_will(&due, epoch, is_over);
        };
        (pending, work)
    }
}
