//! Names the ACLs in a client's trace as the reason why messages are not sent.

use mainstem_admin_types::mqtt::{EventKind, GrantedSubscription};
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::Message;

use super::Rules;
use crate::Traced;

impl Rules {
    /// Traces a subscription from which the ACLs withhold topics.
    pub(crate) fn trace_subscription(&self, caller: &Caller, subscription: &GrantedSubscription) {
        let mut traced = Traced::default();
        traced.field("cause", "the ACLs withhold topics of this subscription");
        traced.field("filter", &subscription.filter);
        traced.field("grant", subscription.grant.name());
        for filter in &subscription.narrowed_to {
            // A field whose name ends with `topic` is hidden from a reader without the right.
            traced.field("allowed_topic", filter);
        }
        self.trace_unsent(caller, traced);
    }

    /// Traces a message that has failed the read check, if the subscriber is traced.
    pub(crate) fn trace_message(&self, caller: &Caller, message: &Message) {
        if self.tracer.follows(&caller.client_id) {
            let mut traced = Traced::packet("PUBLISH");
            traced.message(&message.topic, &message.payload);
            self.trace_unsent(caller, traced);
        }
    }

    fn trace_unsent(&self, caller: &Caller, mut traced: Traced) {
        traced.field("reason", "acl");
        self.tracer
            .record(&caller.client_id, caller.address, EventKind::Unsent, traced);
    }
}
