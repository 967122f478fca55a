//! Reports the subscriptions from which the ACLs withhold topics. SUBACK grants such a subscription,
//! and a message outside the narrowed filters never reaches the session, so no delivery could
//! report the cause.

use std::sync::Arc;

use mainstem_admin_types::mqtt::{Grant, GrantedSubscription};
use mainstem_broker_core::Caller;
use mainstem_broker_mqtt_base::SubscribeFilter;
use mainstem_broker_security::MqttRights;

use super::Subscriptions;
use crate::{
    incidents::Withholding,
    mount::MountPoint,
    session::{
        pace::pace,
        state::{SessionEntry, subscription::Subscription},
    },
};

impl Subscription {
    /// Describes the effect of `rights` and of a `mount_point` on the subscription. `rights` is `None`
    /// without security.
    pub(crate) fn granted_by(
        &self,
        rights: Option<&MqttRights>,
        mount_point: Option<&MountPoint>,
    ) -> GrantedSubscription {
        let mut described = GrantedSubscription {
            filter: self.full.to_string(),
            qos: self.options.qos as u8,
            grant: Grant::Allowed,
            narrowed_to: Vec::new(),
        };
        let filters = self.filters_within(rights, mount_point);
        if filters.is_empty() || rights.is_some_and(|rights| rights.grants_in_vain(&self.filter)) {
            described.grant = Grant::Denied;
        } else if filters != [&*self.filter] {
            described.grant = Grant::Narrowed;
            described.narrowed_to = filters;
        } else if rights.is_some_and(|rights| rights.denies_part_of(&self.filter)) {
            described.grant = Grant::PartlyDenied;
        }
        described
    }

    /// Returns the parts of the filter that lie inside `mount_point`, and that `rights` allow.
    pub(super) fn filters_within(
        &self,
        rights: Option<&MqttRights>,
        mount_point: Option<&MountPoint>,
    ) -> Vec<String> {
        let group = self.group.as_ref().map(|group| group.group_name());
        let allowed = |filter: &str| match rights {
            Some(rights) => rights.grant(filter, group, self.options.qos),
            None => vec![filter.to_owned()],
        };
        let Some(mount_point) = mount_point else {
            return allowed(&self.filter);
        };
        let inside = mount_point.narrow(&self.filter, group.is_some());
        inside.as_deref().map(allowed).unwrap_or_default()
    }
}

impl Subscriptions {
    /// Reports each of `subscriptions` from which `rights` withhold topics.
    pub(super) async fn report_withheld(
        &self,
        entry: &SessionEntry,
        rights: &MqttRights,
        subscriptions: &[Arc<Subscription>],
    ) {
        let Some(rules) = &self.rules else { return };
        for (at, subscription) in subscriptions.iter().enumerate() {
            pace(at).await;
            let is_withheld = subscription.narrowed.is_some()
                || rights.denies_part_of(&subscription.filter)
                || rights.grants_in_vain(&subscription.filter);
            if !is_withheld {
                continue;
            }
            let caller = entry.state.lock().caller().clone();
            rules.security.audit().narrowed(&caller, &subscription.full);
            self.note_withholding(&caller, None);
            if rules.tracer.follows(&caller.client_id) {
                let mount_point = entry.state.lock().mount_point().cloned();
                let granted = subscription.granted_by(Some(rights), mount_point.as_deref());
                rules.trace_subscription(&caller, &granted);
            }
        }
    }

    /// Reports each subscription of a session from which `rights` withhold topics.
    pub(crate) async fn report_all_withheld(&self, entry: &SessionEntry, rights: &MqttRights) {
        let all = entry.subscriptions();
        self.report_withheld(entry, rights, &all).await;
    }

    /// Notes a filter that SUBACK rejects, because many clients ignore the reason code.
    pub(super) fn note_rejected(&self, caller: &Caller, asked: &SubscribeFilter) {
        let rejected = GrantedSubscription {
            filter: asked.filter.clone(),
            qos: asked.qos as u8,
            grant: Grant::Denied,
            narrowed_to: Vec::new(),
        };
        self.note_withholding(caller, Some(rejected));
    }

    fn note_withholding(&self, caller: &Caller, rejected: Option<GrantedSubscription>) {
        let at_ms = self.core.env.wall_ms();
        let incidents = &self.sessions.incidents;
        incidents.note_withholding(&caller.client_id, Withholding { at_ms, rejected });
    }
}
