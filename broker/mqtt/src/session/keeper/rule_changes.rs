//! The tasks that follow changes of rules, users and bans.

use std::sync::Arc;

use super::Keeper;
use crate::{
    limits::{REVOKE_PAUSE_FACTOR, REVOKE_PAUSE_MIN},
    rules::Rules,
};

impl Keeper {
    /// Starts the task that applies changes of ACLs, users and bans to MQTT sessions. Does nothing
    /// without security.
    pub(crate) fn follow_rules(self: &Arc<Self>) {
        if self.rules.is_none() {
            return;
        }
        let keeper = self.clone();
        self.core.spawn("mqtt rules", async move {
            let Some(rules) = &keeper.rules else { return };
            tokio::select! {
                biased;
                () = keeper.core.stop.cancelled() => {}
                () = keeper.follow_acls(rules) => {}
                () = keeper.follow_users(rules) => {}
            }
        });
    }

    async fn follow_acls(self: &Arc<Self>, rules: &Rules) {
        let mut changes = rules.security.authorizer().changes();
        loop {
            changes.borrow_and_update();
            let version = rules.version();
            self.subscriptions.regrant_all().await;
            rules.set_granted(version);
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    async fn follow_users(self: &Arc<Self>, rules: &Rules) {
        let mut users = rules.security.users().changes();
        let mut metadata = self.core.metadata.changes();
        let mut seen = None;
        loop {
            metadata.borrow_and_update();
            let bans = self.core.image().security.bans.clone();
            let present = Some((*users.borrow_and_update(), bans));
            if present != seen {
                seen = present;
                let began = self.core.env.now();
                self.revoke_offline().await;
                // The search visits every session, and users may change by the thousand.
                let spent = self.core.env.now().saturating_sub(began);
                let pause = REVOKE_PAUSE_MIN.max(spent * REVOKE_PAUSE_FACTOR);
                self.core.env.sleep(pause).await;
            }

            let changed = tokio::select! {
                biased;
                changed = users.changed() => changed,
                changed = metadata.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }
}
