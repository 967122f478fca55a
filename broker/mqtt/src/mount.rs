//! Confines a client to the topics that begin with a prefix, its mount point.
//!
//! The connection adds the prefix to the topics and filters that come in, and strips it from the
//! topics that go out. So the engine, the log and the stored ACLs see only full topics.
//!
//! I-MQTT-17: a mounted client writes and reads only topics that are longer than the prefix and
//! begin with it. The prefix has no wildcard and no leading `$`, so adding it is enough for what the
//! client sends. Two cases remain, in which a subscription matches a topic that [`MountPoint::strip`]
//! rejects: `a/#` also matches `a` and `a/`, and a resumed session may have subscriptions and
//! messages from another mount point.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_core::{Caller, LoginRights, LoginRule};
use mainstem_broker_mapping::{
    filter::{self, Value, Values},
    replay,
    topic::{self, ParsedFilter},
};
use mainstem_broker_mqtt_base::emqx::{Delay, EmqxTopics};
use mainstem_broker_security::USER_NAME_BYTES_MAX;
use mainstem_config::MqttConfig;

use crate::types::{ConnectError, Will};

/// The prefix of one client's topics.
#[derive(Debug)]
pub struct MountPoint {
    prefix: String,
    emqx: EmqxTopics,
}

/// The reason why a client cannot have a mount point.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MountError {
    /// The template has `%u`, and the client is anonymous or its user's name is no topic level.
    #[error("the user's name cannot be a level of the mount point")]
    User,
    /// The template has `%c`, and the client id is no topic level.
    #[error("the client id cannot be a level of the mount point")]
    ClientId,
}

/// Returns the value of a placeholder, or [`Value::Nothing`] if `name` could reach another client's
/// topics.
fn level_of(name: &str) -> Value<'_> {
    let is_safe = name.len() <= USER_NAME_BYTES_MAX
        && filter::is_safe_value(name)
        && topic::is_safe_name(name)
        // The rules of a login get the prefix, and would read this as a placeholder.
        && !name.contains("${");
    if is_safe {
        Value::Level(name)
    } else {
        Value::Nothing
    }
}

/// Returns a filter prefix that covers every prefix that `template` can give the user of `caller`.
fn widest_prefix(template: &str, caller: &Caller) -> String {
    let values = Values {
        user: match level_of(caller.principal.name()) {
            Value::Nothing => Value::Any,
            level => level,
        },
        client: Value::Any,
    };
    values.resolve(template).unwrap_or_default()
}

/// Returns the whole levels of `prefix`. They differ from a prefix that does not end in `/`.
fn whole_levels(prefix: &str) -> &str {
    prefix.trim_end_matches(|character| character != '/')
}

/// Returns the full filter of a login's rule.
fn mounted_filter(prefix: &str, relative: &str) -> String {
    // A wildcard must fill a level, so it also stands for the prefix's partial last level.
    if relative.starts_with(['+', '#']) {
        [whole_levels(prefix), relative].concat()
    } else {
        [prefix, relative].concat()
    }
}

/// Returns an Allow that matches only topics that begin with `prefix`, if a filter can say that.
fn confined_allow(prefix: &str, allow: &LoginRule) -> Option<LoginRule> {
    if allow.topic.starts_with(['+', '#']) && !prefix.ends_with('/') {
        return None;
    }

    let topic = if allow.topic == "#" {
        // `a/#` would also match `a`.
        format!("{prefix}+/#")
    } else {
        mounted_filter(prefix, &allow.topic)
    };
    Some(LoginRule {
        topic,
        ..allow.clone()
    })
}

/// Returns a Deny that covers `deny` below `prefix`, or below any prefix for `None`.
fn mounted_deny(prefix: Option<&str>, deny: &LoginRule) -> LoginRule {
    let (topic, has_wide_prefix) = match prefix {
        Some(prefix) => (mounted_filter(prefix, &deny.topic), prefix.contains('+')),
        None => ("#".to_owned(), true),
    };
    LoginRule {
        topic,
        is_exact: deny.is_exact && !has_wide_prefix,
        ..deny.clone()
    }
}

// === impl MountPoint ===

impl MountPoint {
    /// Fills the user's name and the client id into `template`, which must be a valid value of
    /// `mqtt.mount.point`.
    ///
    /// # Errors
    /// See [`MountError`].
    pub fn new(template: &str, caller: &Caller, config: &MqttConfig) -> Result<Self, MountError> {
        let values = Values {
            user: if caller.principal.is_anonymous() {
                Value::Nothing
            } else {
                level_of(caller.principal.name())
            },
            client: level_of(&caller.client_id),
        };
        if values.user == Value::Nothing && template.contains(filter::USER) {
            return Err(MountError::User);
        }

        let prefix = values.resolve(template).ok_or(MountError::ClientId)?;
        // A login's rule that names the Sparkplug metrics overrides the Denies on their sources, so
        // a client id must not put that name into the rules.
        let (level, _) = topic::split_first_level(&prefix);
        if config.sparkplug_metrics_topic.as_deref() == Some(level)
            && topic::split_first_level(template)
                .0
                .contains(filter::CLIENT)
        {
            return Err(MountError::ClientId);
        }

        Ok(Self {
            prefix,
            emqx: EmqxTopics::new(config.emqx_topics),
        })
    }

    /// Returns the rights of the caller's login for a request that names full topics and has no
    /// client id, in a cluster with the mount points `templates`. `None` for `templates` means that
    /// they are unknown. Returns `None` if the rights stay as they are.
    ///
    /// An Allow holds only below the user's prefix, and only if all templates give the same one. A
    /// Deny holds as it is written, and below every prefix that the user can have.
    pub fn confined_rights(
        templates: Option<&BTreeSet<String>>,
        caller: &Caller,
        config: &MqttConfig,
    ) -> Option<LoginRights> {
        let rights = caller.login_rights.as_deref()?;
        if templates.is_some_and(BTreeSet::is_empty) {
            return None;
        }

        let own_prefix = templates.and_then(|all| Self::only_prefix(all, caller, config));
        let deny_prefixes: BTreeSet<Option<String>> = match templates {
            Some(all) => all
                .iter()
                .map(|template| Some(widest_prefix(template, caller)))
                .collect(),
            None => BTreeSet::from([None]),
        };

        let mut rules = Vec::new();
        for rule in &rights.rules {
            if !rule.is_allow {
                rules.push(rule.clone());
                for prefix in &deny_prefixes {
                    rules.push(mounted_deny(prefix.as_deref(), rule));
                }
            } else if let Some(prefix) = &own_prefix {
                rules.extend(confined_allow(prefix, rule));
            }
        }

        Some(LoginRights {
            rules,
            roles: rights.roles.clone(),
            allows_all: false,
            ..*rights
        })
    }

    /// Returns the prefix that every one of `templates` gives the user, whatever the client id.
    pub fn only_prefix(
        templates: &BTreeSet<String>,
        caller: &Caller,
        config: &MqttConfig,
    ) -> Option<String> {
        let mut prefixes = BTreeSet::new();
        for template in templates {
            if template.contains(filter::CLIENT) {
                return None;
            }
            prefixes.insert(Self::new(template, caller, config).ok()?.prefix);
        }

        if prefixes.len() > 1 {
            return None;
        }
        prefixes.pop_first()
    }

    /// Returns the prefix, with the placeholders filled.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the full topic of a response topic. The result may be too long for a topic.
    pub fn response_topic(&self, name: &str) -> String {
        self.insert_before(name, name)
    }

    /// Returns the full topic of a publish or a will. The result may be too long for a topic. An
    /// invalid `$delayed` topic is unchanged, so that the engine rejects it.
    pub fn topic(&self, name: &str) -> String {
        if !self.emqx.delays(name) {
            return self.insert_before(name, name);
        }
        match Delay::parse(name) {
            Some(delay) => self.insert_before(name, delay.topic),
            None => name.to_owned(),
        }
    }

    /// Returns the full filter of a subscription, with the prefix behind any `$share`, `$queue` or
    /// `$replay` part. An invalid filter is unchanged, so that the engine rejects it.
    pub fn filter(&self, asked: &str) -> String {
        let shared = self.emqx.shared(asked);
        match replay::parse_subscription(shared.as_deref().unwrap_or(asked)) {
            Some((_, ParsedFilter::Plain(plain) | ParsedFilter::Shared { filter: plain, .. })) => {
                self.insert_before(asked, plain)
            }
            None => asked.to_owned(),
        }
    }

    /// Returns the client's name for a full topic, or `None` if the topic is outside the mount point.
    #[inline]
    pub fn strip<'a>(&self, full: &'a str) -> Option<&'a str> {
        let name = full.strip_prefix(self.prefix.as_str());
        name.filter(|name| !name.is_empty())
    }

    /// Inserts the prefix into `text`, before the `end` with which `text` ends.
    fn insert_before(&self, text: &str, end: &str) -> String {
        debug_assert!(text.ends_with(end));
        [&text[..text.len() - end.len()], &self.prefix, end].concat()
    }

    /// Whether a plain filter begins with the prefix, as those of this client do.
    pub(crate) fn contains(&self, plain: &str) -> bool {
        plain.starts_with(&self.prefix)
    }

    /// Returns the part of a stored subscription's plain filter that may match topics inside the
    /// mount point. A member takes messages away from its group, so a shared subscription is kept
    /// whole or not at all.
    pub(crate) fn narrow(&self, plain: &str, is_shared: bool) -> Option<String> {
        if self.contains(plain) {
            Some(plain.to_owned())
        } else if is_shared {
            None
        } else {
            filter::intersection(plain, &format!("{}#", whole_levels(&self.prefix)))
        }
    }

    /// Gives a will its full topic and response topic.
    pub(crate) fn mount_will(&self, will: &mut Will) -> Result<(), ConnectError> {
        will.topic = self.topic(&will.topic);
        if let Some(name) = &mut will.properties.response_topic {
            *name = self.response_topic(name);
            if name.len() > topic::TOPIC_BYTES_MAX {
                return Err(ConnectError::WillTopic);
            }
        }
        Ok(())
    }

    /// Gives the rules of a login their full filters.
    pub(crate) fn mount_rules(&self, rights: &mut Arc<LoginRights>) {
        for rule in &mut Arc::make_mut(rights).rules {
            rule.topic = mounted_filter(&self.prefix, &rule.topic);
        }
    }
}
