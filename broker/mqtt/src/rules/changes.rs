//! The tasks that follow changes of rules, users and bans.

use std::sync::{Arc, atomic::Ordering};

use super::Rules;
use crate::{
    hub::Hub,
    limits::{GRANT_WAIT, REVOKE_PAUSE_FACTOR, REVOKE_PAUSE_MIN},
};

impl Hub {
    /// Starts them, if there is security.
    pub(crate) fn follow_rules(self: &Arc<Self>) {
        if self.rules.is_none() {
            return;
        }
        let hub = self.clone();
        self.core.spawn("mqtt rules", async move {
            let Some(rules) = &hub.rules else { return };
            tokio::select! {
                biased;
                () = hub.core.stop.cancelled() => {}
                () = hub.follow_acls(rules) => {}
                () = hub.follow_users(rules) => {}
            }
        });
    }

    async fn follow_acls(self: &Arc<Self>, rules: &Rules) {
        let mut changes = rules.security.authorizer().changes();
        loop {
            changes.borrow_and_update();
            let version = rules.version();
            self.regrant_all().await;
            rules.granted.send_replace(version);
            if version == rules.version() {
                rules.is_late.store(false, Ordering::Relaxed);
            }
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
                // It looks at every session, and users may change by the thousand.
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

    /// Waits until subscriptions follow the present rules, so that what is published after a grant is
    /// matched by it; at most for [`GRANT_WAIT`], and then not again until they have caught up.
    pub(crate) async fn until_granted(&self) {
        let Some(rules) = &self.rules else { return };
        let version = rules.version();
        if *rules.granted.borrow() >= version || rules.is_late.load(Ordering::Relaxed) {
            return;
        }
        let mut granted = rules.granted.subscribe();
        let waiting = async { granted.wait_for(|at| *at >= version).await.is_ok() };
        let waited = Box::pin(self.core.env.timeout(GRANT_WAIT, waiting)).await;
        if waited.is_err() {
            rules.is_late.store(true, Ordering::Relaxed);
        }
    }
}
