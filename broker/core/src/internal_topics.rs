//! Declares every internal topic, and what clients may do with the topic.
//!
//! An internal topic can hold copies of other topics' messages, which an ACL on the internal
//! topic's own name does not protect. The broker also creates some internal topics only on first
//! use, so a client could take the name before. A declared topic is therefore closed and reserved,
//! unless its entry says otherwise.
//!
//! The broker also writes the presence topic and the overflow topic. Those are not internal topics,
//! because clients consume them under the ordinary ACLs.

/// The prefix of the names of the MQTT engine's internal topics. All such names are closed.
const MQTT_PREFIX: &str = "__mqtt_";

/// The clients that may use an internal topic while security is on. The ACLs always decide who may
/// describe the topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only a super user may read the topic, and no client may change the topic.
    Closed,
    /// No client may read or change the topic, even after security is switched off.
    Secret,
    /// The ACLs decide, as in Apache Kafka. Such a topic must hold no messages of clients.
    ByAcls,
}

/// The entry of one internal topic in [`ALL`].
#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    pub name: &'static str,
    pub access: Access,
    /// True if no client may create a topic of this name, with or without security.
    pub is_reserved: bool,
}

const CLOSED_AND_RESERVED: Declaration = Declaration {
    name: "",
    access: Access::Closed,
    is_reserved: true,
};

/// Defines the constant for each name together with the name's entry, so that no entry is missing.
macro_rules! declare {
    ($($(#[$doc:meta])* $constant:ident = $name:literal $(, $field:ident: $value:expr)*;)*) => {
        $($(#[$doc])* pub const $constant: &str = $name;)*

        /// All internal topics.
        #[allow(clippy::needless_update, reason = "an entry may name every field")]
        pub const ALL: &[Declaration] =
            &[$(Declaration { name: $name, $($field: $value,)* ..CLOSED_AND_RESERVED }),*];
    };
}

declare! {
    /// The topic of MQTT sessions.
    SESSIONS = "__mqtt_sessions";
    /// The topic of retained messages.
    RETAINED = "__mqtt_retained";
    /// The topic of delayed messages.
    DELAYED = "__mqtt_delayed";
    /// The topic with the positions and alias tables of the Sparkplug decoder.
    SPARKPLUG = "__mqtt_sparkplug";
    /// The topic of the messages that links have set aside.
    SET_ASIDE = "__link_set_aside";
    /// The topic of users and their credentials. Without security the name is free, and a node
    /// with security does not start while a client's topic has the name.
    USERS = "__mainstem_users", access: Access::Secret, is_reserved: false;
    /// The topic of consumer groups and their offsets.
    OFFSETS = "__consumer_offsets", access: Access::ByAcls;
    /// The topic of transactions.
    TRANSACTION_STATE = "__transaction_state", access: Access::ByAcls;
    /// The topic with the state of Kafka's share groups.
    SHARE_GROUP_STATE = "__share_group_state", access: Access::ByAcls;
    /// Kafka's name for the metadata log, which is not stored as a topic.
    CLUSTER_METADATA = "__cluster_metadata", access: Access::ByAcls;
}

/// Returns the entry for `name`, or `None` if no internal topic has that name.
#[inline]
pub fn find(name: &str) -> Option<&'static Declaration> {
    ALL.iter().find(|declared| declared.name == name)
}

/// Returns the access to the topic `name`, whether or not such a topic exists or is internal.
#[inline]
pub fn access(name: &str) -> Access {
    match find(name) {
        Some(declared) => declared.access,
        None if name.starts_with(MQTT_PREFIX) => Access::Closed,
        None => Access::ByAcls,
    }
}
