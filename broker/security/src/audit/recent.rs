//! The last denials of this node, for the question "why was this denied". Pure.

use std::collections::VecDeque;

use mainstem_broker_core::Caller;
use serde::{Deserialize, Serialize};

use super::events::bounded;

/// The distinct denials that are kept.
const DENIALS_MAX: usize = 100;

/// An operation that the ACLs have denied, with its repeats.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Denial {
    /// The time of the last one.
    pub time_ms: i64,
    /// The node that decided.
    pub node: i32,
    /// Who asked.
    pub principal: String,
    /// From which IP address.
    pub host: String,
    /// With which client id; empty if it had none.
    pub client_id: String,
    /// `kafka`, `mqtt` or `admin`.
    pub protocol: String,
    /// As in the audit log.
    pub operation: String,
    /// As in the audit log, such as `topic orders` or `mqtt:sensors/a`.
    pub resource: String,
    /// How often.
    pub count: u64,
}

/// Newest first, with repeats folded.
pub(super) struct Recent {
    node: i32,
    denials: VecDeque<Denial>,
}

impl Recent {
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
        // A client that reconnects with a new id each time must not push all others out.
        let is_repeat = |old: &Denial| {
            (&old.resource, &old.principal, &old.host) == (&new.resource, &new.principal, &new.host)
                && (&old.operation, &old.protocol) == (&new.operation, &new.protocol)
        };
        let repeated = self.denials.iter().position(is_repeat);
        let repeated = repeated.and_then(|place| self.denials.remove(place));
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
        let mut recent = Recent::new(1);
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
