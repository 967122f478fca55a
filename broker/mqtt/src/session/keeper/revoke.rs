//! Applies user removals and bans to sessions. Both drop the will, and a removal also ends the
//! session.
//!
//! The protocol crate closes the connection with the right reason code. An online session is
//! therefore handled when the connection has ended, and this module searches only offline sessions.

use std::sync::Arc;

use super::Keeper;
use crate::session::{pace::pace, state::SessionEntry};

impl Keeper {
    /// Applies removals and bans to all offline sessions of this node.
    pub(crate) async fn revoke_offline(self: &Arc<Self>) {
        let revoked = self
            .sessions
            .entries
            .find(|entry| self.sessions.is_revoked(entry));
        for (at, entry) in revoked.into_iter().enumerate() {
            pace(at).await;
            self.revoke_session(&entry).await;
        }
        self.end_removed().await;
    }

    /// Ends the offline sessions of removed users that exist only as stored records and that this
    /// node is responsible for. Returns whether all have ended. Such a session has no will, and
    /// ends as soon as it is loaded.
    pub(crate) async fn end_removed(self: &Arc<Self>) -> bool {
        let mut is_done = true;
        let removed = self
            .sessions
            .find_offline(|stored| self.sessions.is_removed(stored.user().as_ref()));
        for client in removed.await {
            if let Err(code) = self.wake(&client).await {
                tracing::warn!(
                    client_id = %client,
                    reason = "unavailable",
                    %code,
                    "failed to end a removed user's session"
                );
                is_done = false;
            }
        }
        is_done
    }

    async fn revoke_session(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let _control = entry.control.lock().await;
        let (epoch, goes_on) = {
            let mut state = entry.state.lock();
            if !self.sessions.revoke(&mut state) {
                return;
            }
            (state.epoch(), state.is_persistent())
        };
        if !goes_on {
            return self.lifecycle.end_session(entry).await;
        }
        // The will must not come back at a restart after the ban.
        if let Err(error) = self.writer.store_offline(entry, epoch).await {
            tracing::warn!(
                client_id = %entry.client_id,
                reason = "unavailable",
                %error,
                "failed to persist that a banned client's will is dropped"
            );
        }
    }
}
