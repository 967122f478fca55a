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

use std::sync::Arc;

use mainstem_broker_core::{Caller, LoginRights};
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

    /// The whole levels of the prefix. They differ from a prefix that does not end in `/`.
    fn whole_levels(&self) -> &str {
        self.prefix.trim_end_matches(|character| character != '/')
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
            filter::intersection(plain, &format!("{}#", self.whole_levels()))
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
            // A wildcard must fill a level, so it also stands for the prefix's partial last level.
            let prefix = if rule.topic.starts_with(['+', '#']) {
                self.whole_levels()
            } else {
                &self.prefix
            };
            rule.topic.insert_str(0, prefix);
        }
    }
}
