//! The sort key of each listing of MQTT.

use mainstem_admin_types::mqtt::{Client, Delayed, ListedDevice, Retained, Session, Subscription};

use super::page::Item;

/// Returns the sort key of a subscription. No client id contains the separator, and no character
/// sorts before the separator.
pub fn subscription_key(client_id: &str, filter: &str) -> String {
    format!("{client_id}\0{filter}")
}

/// The client id and the filter of a [`subscription_key`].
pub fn split_subscription_key(key: &str) -> (&str, &str) {
    key.split_once('\0').unwrap_or((key, ""))
}

impl Item for Client {
    fn key(&self) -> String {
        self.client_id.clone()
    }
}

impl Item for Session {
    fn key(&self) -> String {
        self.client_id.clone()
    }

    fn is_stale(&self) -> bool {
        !self.online
    }
}

impl Item for ListedDevice {
    fn key(&self) -> String {
        self.session.key()
    }

    fn is_stale(&self) -> bool {
        self.session.is_stale()
    }
}

impl Item for Subscription {
    fn key(&self) -> String {
        subscription_key(&self.client_id, &self.filter)
    }

    fn is_stale(&self) -> bool {
        !self.online
    }
}

impl Item for Retained {
    fn key(&self) -> String {
        self.topic.clone()
    }
}

impl Item for Delayed {
    fn key(&self) -> String {
        self.id.clone()
    }
}
