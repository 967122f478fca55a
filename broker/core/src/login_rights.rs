//! The rights that come with a login, and the encoding that sessions, retained messages and tunnels
//! use for these rights.
//!
//! ```text
//! rights: flags u8 (1 allows all, 2 denies the rest, 4 of the service) | roles, each a text | rules
//! rule:   flags u8 (1 allow, 2 publish, 4 subscribe, 8 exact) | QoS bits u8 | optional retain u8 | topic
//! ```

use std::sync::Arc;

use bytes::Bytes;
use mainstem_admin_types::mqtt::{ShownRights, ShownRule};

use crate::codec::{Reader, Writer};

/// The rights that a login service or a token's issuer has granted to one login.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginRights {
    /// The roles whose stored ACLs apply to the login.
    pub roles: Vec<String>,
    /// The rules for MQTT topics. The first matching rule decides.
    pub rules: Vec<LoginRule>,
    /// True if every MQTT topic is allowed unless a stored Deny covers the topic.
    pub allows_all: bool,
    /// True if a request that matches no rule is denied, instead of being checked against the
    /// stored Allows.
    pub denies_rest: bool,
    /// True if the login service has admitted the login. A stored user with the same name is then a
    /// different identity.
    pub is_of_service: bool,
}

/// One rule of a login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginRule {
    /// True for an Allow rule, false for a Deny rule.
    pub is_allow: bool,
    /// Whether the rule applies to publishing.
    pub on_publish: bool,
    /// Whether the rule applies to subscribing.
    pub on_subscribe: bool,
    /// True if the rule matches only a filter or topic that equals `topic`.
    pub is_exact: bool,
    /// A bit set in which bit N is set if the rule applies to QoS N.
    pub qos: u8,
    /// If set, the rule matches only publishes with this RETAIN flag.
    pub retain: Option<bool>,
    /// A filter, which may contain `${clientid}` and `${username}`.
    pub topic: String,
}

fn pack<const N: usize>(flags: [bool; N]) -> u8 {
    let highest_first = flags.into_iter().rev();
    highest_first.fold(0, |bits, flag| bits << 1 | u8::from(flag))
}

/// Unpacks `N` flags. Returns `None` if an unknown flag is set, because that flag may be a
/// restriction.
fn unpack<const N: usize>(bits: u8) -> Option<[bool; N]> {
    (bits >> N == 0).then(|| std::array::from_fn(|at| bits >> at & 1 == 1))
}

// === impl LoginRights ===

impl LoginRights {
    /// Returns the `rights` of a login, if it has any, with further `roles`.
    pub fn adding_roles(rights: Option<&Self>, roles: Vec<String>) -> Option<Arc<Self>> {
        let mut rights = rights.cloned().unwrap_or_default();
        rights.roles.extend(roles);
        (rights != Self::default()).then(|| Arc::new(rights))
    }

    /// Returns the rights for sharing, or `None` if all fields have their defaults.
    pub fn unless_empty(self) -> Option<Arc<Self>> {
        (self != Self::default()).then(|| Arc::new(self))
    }

    /// Whether the rights have rules or a default decision, as opposed to only roles.
    pub fn has_list(&self) -> bool {
        !self.rules.is_empty() || self.allows_all || self.denies_rest
    }

    /// Whether the rights have rules, a default decision or roles.
    pub fn has_any(&self) -> bool {
        self.has_list() || !self.roles.is_empty()
    }

    /// Encodes the rights in the stored format.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new(pack([
            self.allows_all,
            self.denies_rest,
            self.is_of_service,
        ]));

        writer.varint(self.roles.len() as u64);
        for role in &self.roles {
            writer.text(role);
        }

        writer.varint(self.rules.len() as u64);
        for rule in &self.rules {
            let flags = [
                rule.is_allow,
                rule.on_publish,
                rule.on_subscribe,
                rule.is_exact,
            ];
            writer.u8(pack(flags)).u8(rule.qos);
            writer.optional(rule.retain, |w, retain| {
                w.u8(retain.into());
            });
            writer.text(&rule.topic);
        }

        writer.finish()
    }

    /// Decodes stored rights. Returns `None` if the bytes are corrupt.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let [allows_all, denies_rest, is_of_service] = unpack(reader.u8()?)?;

        let roles = reader.list(|r| r.text().map(str::to_owned))?;
        let rules = reader.list(|r| {
            let [is_allow, on_publish, on_subscribe, is_exact] = unpack(r.u8()?)?;
            Some(LoginRule {
                is_allow,
                on_publish,
                on_subscribe,
                is_exact,
                qos: r.u8()?,
                retain: r.optional(Reader::bool)?,
                topic: r.text()?.to_owned(),
            })
        })?;

        reader.rest().is_empty().then_some(Self {
            roles,
            rules,
            allows_all,
            denies_rest,
            is_of_service,
        })
    }

    /// Appends `rights`, if any, as the last field of a value.
    pub fn write_trailing(rights: Option<&Self>, writer: &mut Writer) {
        if let Some(rights) = rights {
            writer.bytes(&rights.encode());
        }
    }

    /// Reads the rights at the end of a value. Returns `Some(None)` if the value has no more bytes,
    /// and `None` if the rights are corrupt.
    pub fn read_trailing(reader: &mut Reader<'_>) -> Option<Option<Arc<Self>>> {
        if reader.rest().is_empty() {
            Some(None)
        } else {
            Some(Some(Arc::new(Self::decode(reader.bytes()?)?)))
        }
    }
}

impl From<&LoginRights> for ShownRights {
    fn from(rights: &LoginRights) -> Self {
        Self {
            is_superuser: rights.allows_all,
            roles: rights.roles.clone(),
            acl: rights.rules.iter().map(ShownRule::from).collect(),
            denies_rest: rights.denies_rest,
        }
    }
}

impl From<&LoginRule> for ShownRule {
    fn from(rule: &LoginRule) -> Self {
        let action = match (rule.on_publish, rule.on_subscribe) {
            (true, true) => "all",
            (true, false) => "publish",
            (false, _) => "subscribe",
        };
        Self {
            permission: if rule.is_allow { "allow" } else { "deny" }.to_owned(),
            action: action.to_owned(),
            topic: format!("{}{}", if rule.is_exact { "eq " } else { "" }, rule.topic),
            qos: (0..=2).filter(|qos| rule.qos & (1 << qos) != 0).collect(),
            retain: rule.retain,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_read_whole_or_not_at_all() {
        let rights = LoginRights {
            roles: vec!["r".to_owned()],
            rules: vec![LoginRule {
                is_allow: false,
                on_publish: true,
                on_subscribe: false,
                is_exact: true,
                qos: 0b110,
                retain: Some(true),
                topic: "t".to_owned(),
            }],
            allows_all: false,
            denies_rest: true,
            is_of_service: true,
        };
        let stored = b"\x06\x01\x01r\x01\x0a\x06\x01\x01\x01t";
        assert_eq!(rights.encode()[..], stored[..]);
        assert_eq!(LoginRights::decode(stored), Some(rights));
        for cut in 0..stored.len() {
            assert_eq!(LoginRights::decode(&stored[..cut]), None, "cut at {cut}");
        }
        assert_eq!(LoginRights::decode(b"\x08\0\0"), None, "an unknown flag");
    }
}
