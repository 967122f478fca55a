//! The table of all broker keys, assembled from the sections.

use std::{collections::HashMap, sync::LazyLock};

use crate::{
    backup, cluster, kafka, mqtt,
    node::{self, Config},
    security, storage, tier, tls, topic, transaction,
    value::{Allowed, ConfigKind},
};

/// One setting of the process.
#[derive(Debug, Clone)]
pub struct BrokerKey {
    /// The dotted name.
    pub name: &'static str,
    /// The type that DescribeConfigs reports.
    pub kind: ConfigKind,
    /// The documentation for operators, in a sentence or two.
    pub doc: &'static str,
    /// The default, as text.
    pub default: String,
    pub allowed: Allowed,
    /// Whether a change requires a restart. True for all keys except the defaults of topic configs,
    /// the throttles, the log level and [`RUN_TIME_KEYS`](crate::RUN_TIME_KEYS).
    pub read_only: bool,
    /// The heading in the reference file.
    pub(crate) section: &'static str,
    pub(crate) set: fn(&mut Config, &str) -> Result<(), String>,
    pub(crate) get: fn(&Config) -> String,
}

impl BrokerKey {
    /// Parses `text` and returns the value in canonical form.
    ///
    /// # Errors
    /// The value is invalid. The message describes the expected values.
    pub fn normalize(&self, text: &str) -> Result<String, String> {
        let mut config = Config::default();
        (self.set)(&mut config, text)?;
        Ok((self.get)(&config))
    }
}

/// Declares a section: the struct, the defaults and the keys.
///
/// `at root` puts the fields into [`Config`] itself, and `at x` into the field `x` of [`Config`].
/// `also` lists fields that are not keys, which start at `Default::default()`.
macro_rules! section {
    (
        $(#[doc = $about:literal])*
        pub struct $name:ident, at $at:ident, titled $title:literal {
            $(
                $(#[doc = $doc:literal])*
                $key:literal => $field:ident: $type:ty = $default:expr, $kind:ident, $allowed:expr;
            )*
        }
        also {
            $(
                $(#[doc = $also_doc:literal])*
                $also:ident: $also_type:ty,
            )*
        }
    ) => {
        $(#[doc = $about])*
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name {
            $(
                $(#[doc = $doc])*
                #[doc = concat!("\n\nKey `", $key, "`.")]
                pub $field: $type,
            )*
            $(
                $(#[doc = $also_doc])*
                pub $also: $also_type,
            )*
        }

        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($field: $default,)*
                    $($also: Default::default(),)*
                }
            }
        }

        /// The keys of this section.
        pub(crate) fn keys(defaults: &$crate::node::Config) -> Vec<$crate::table::BrokerKey> {
            vec![$({
                let get: fn(&$crate::node::Config) -> String = |config| {
                    $crate::value::Setting::show(&$crate::table::field!(config, $at, $field))
                };
                $crate::table::BrokerKey {
                    name: $key,
                    kind: $crate::value::ConfigKind::$kind,
                    doc: concat!($($doc),*).trim_ascii(),
                    default: get(defaults),
                    allowed: $allowed,
                    read_only: $crate::topic::topic_key_of_synonym($key).is_none()
                        && !$crate::THROTTLE_KEYS.contains(&$key)
                        && !$crate::RUN_TIME_KEYS.contains(&$key)
                        && $key != $crate::LOG_LEVEL_KEY,
                    section: $title,
                    set: |config, text| {
                        $crate::value::assign(
                            &mut $crate::table::field!(config, $at, $field),
                            text,
                            &$allowed,
                        )
                    },
                    get,
                }
            }),*]
        }
    };
}

/// Expands to a section's field, as a place expression.
macro_rules! field {
    ($config:ident, root, $field:ident) => {
        $config.$field
    };
    ($config:ident, $at:ident, $field:ident) => {
        $config.$at.$field
    };
}

pub(crate) use {field, section};

static KEYS: LazyLock<Vec<BrokerKey>> = LazyLock::new(|| {
    let defaults = Config::default();
    let mut keys = node::keys(&defaults);
    keys.extend(security::keys(&defaults));
    keys.extend(tls::keys(&defaults));
    keys.extend(cluster::keys(&defaults));
    keys.extend(kafka::keys(&defaults));
    keys.extend(kafka::group::keys(&defaults));
    keys.extend(transaction::keys(&defaults));
    keys.extend(mqtt::keys(&defaults));
    keys.extend(storage::keys(&defaults));
    keys.extend(tier::keys(&defaults));
    keys.extend(backup::keys(&defaults));
    keys.extend(crate::link::keys(&defaults));
    keys.extend(crate::schema::keys(&defaults));
    let of_topics = topic::synonym_keys(&defaults);
    // A synonym that the storage section also declares belongs to that section. `Config::settle`
    // copies the value to the topic defaults.
    let own: Vec<BrokerKey> = of_topics
        .into_iter()
        .filter(|of_topic| keys.iter().all(|key| key.name != of_topic.name))
        .collect();
    keys.extend(own);
    keys
});

static BY_NAME: LazyLock<HashMap<&'static str, usize>> = LazyLock::new(|| {
    let entries = KEYS.iter().enumerate();
    entries.map(|(index, key)| (key.name, index)).collect()
});

/// Returns every broker key, in the order of the reference file.
pub fn broker_keys() -> &'static [BrokerKey] {
    &KEYS
}

/// Returns the broker key called `name`, if any.
pub fn broker_key(name: &str) -> Option<&'static BrokerKey> {
    BY_NAME.get(name).and_then(|index| KEYS.get(*index))
}
