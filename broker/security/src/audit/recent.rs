//! Keeps this node's last denials, so that an operator can find out why a request was denied.

use std::collections::VecDeque;

use mainstem_admin_types::security::Denial;
use mainstem_broker_core::Caller;

use super::events::bounded;

/// The number of distinct denials that are kept.
const DENIALS_MAX: usize = 100;

/// The last denials, newest first and with repeats folded.
pub(super) struct RecentDenials {
    node: i32,
    denials: VecDeque<Denial>,
}

impl RecentDenials {
    pub(super) fn new(node: i32) -> Self {
        let denials = VecDeque::new();
        Self { node, denials }
    }

    pub(super) fn add(&mut self, caller: &Caller, operation: &str, resource: &str, time_ms: i64) {
        let mut new = Denial {
            time_ms,
            node: self.node,
            principal: bounded(&caller.principal.0),
            host: caller.address.ip().to_canonical().to_string(),
            client_id: bounded(&caller.client_id),
            protocol: caller.protocol.name().to_owned(),
            operation: operation.to_owned(),
            resource: bounded(resource),
            count: 1,
        };

        // The client id is not compared, so that a client that reconnects with new ids does not
        // push all other denials out.
        let is_repeat = |old: &Denial| {
            (&old.resource, &old.principal, &old.host) == (&new.resource, &new.principal, &new.host)
                && (&old.operation, &old.protocol) == (&new.operation, &new.protocol)
        };
        let repeated = self
            .denials
            .iter()
            .position(is_repeat)
            .and_then(|place| self.denials.remove(place));
        new.count += repeated.map_or(0, |old| old.count);

        self.denials.push_front(new);
        self.denials.truncate(DENIALS_MAX);
    }

    pub(super) fn list(&self) -> Vec<Denial> {
        self.denials.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::Protocol;

    use super::*;

    #[test]
    fn repeats_are_folded_and_the_oldest_go() {
        let caller = Caller::anonymous(Protocol::Mqtt, ([10, 0, 0, 1], 1).into(), "c");
        let mut recent = RecentDenials::new(1);
        for number in 0..=DENIALS_MAX {
            recent.add(&caller, "write", &format!("mqtt:{number}"), 1);
            recent.add(&caller, "read", "mqtt:often", 2);
        }
        let listed = recent.list();
        assert_eq!(listed.len(), DENIALS_MAX);
        assert_eq!(
            (listed[0].resource.as_str(), listed[0].count),
            ("mqtt:often", 101)
        );
        assert_eq!(listed[1].resource, "mqtt:100");
        assert_eq!(listed[DENIALS_MAX - 1].resource, "mqtt:2");
    }
}
