//! The MQTT topics of Sparkplug messages, of certificates and of decoded metrics.

use crate::{filter, topic};

/// Matches all Sparkplug messages.
pub const MESSAGES: &str = "spBv1.0/#";
/// Together, these filters match all births.
pub const BIRTHS: [&str; 2] = ["spBv1.0/+/NBIRTH/+", "spBv1.0/+/DBIRTH/+/+"];
/// Together, these filters match all messages from which metrics are decoded.
pub const METRIC_SOURCES: [&str; 6] = [
    BIRTHS[0],
    BIRTHS[1],
    "spBv1.0/+/NDATA/+",
    "spBv1.0/+/DDATA/+/+",
    "spBv1.0/+/NDEATH/+",
    "spBv1.0/+/DDEATH/+/+",
];
/// Matches all certificates.
pub const CERTIFICATES: &str = "$sparkplug/certificates/spBv1.0/#";
/// The header of a decoded metric that is not a present value, and so replaces no last value.
pub const HISTORICAL_HEADER: &str = "sparkplug.historical";

const CERTIFICATE_PREFIX: &str = "$sparkplug/certificates/";
/// The longest topic of a birth that gets a certificate.
const BIRTH_TOPIC_BYTES_MAX: usize = 1024;

/// Whether `name` is the topic of an edge node's or a device's birth.
#[inline]
pub fn is_birth(name: &str) -> bool {
    name.starts_with("spBv1.0/")
        && name.len() <= BIRTH_TOPIC_BYTES_MAX
        && BIRTHS.iter().any(|births| topic::matches(births, name))
}

/// Returns the topic or filter under which the births of `births` have their certificates.
pub fn certificate_of(births: &str) -> String {
    format!("{CERTIFICATE_PREFIX}{births}")
}

/// Returns the topic of the birth whose certificate has the topic `name`.
#[inline]
pub fn birth_of(name: &str) -> Option<&str> {
    name.strip_prefix(CERTIFICATE_PREFIX)
        .filter(|birth| is_birth(birth))
}

/// Returns filters for the messages that yield the metrics of `key`, which is `GROUP/NODE/DEVICE/NAME`
/// and may have wildcards. The device of an edge node's own metric is empty.
pub fn sources_of_metrics(key: &str) -> Vec<String> {
    const KEY_LEVELS_MIN: usize = 4;
    if topic::level_count(key) < KEY_LEVELS_MIN && !key.ends_with('#') {
        return Vec::new();
    }
    let mut levels = key.split('/').filter(|level| *level != "#");
    let [group, node, device] = [(); 3].map(|()| levels.next().unwrap_or("+"));
    let mut sources = Vec::new();
    for kind in ["BIRTH", "DATA", "DEATH"] {
        if matches!(device, "" | "+") {
            sources.push(format!("spBv1.0/{group}/N{kind}/{node}"));
        }
        if !device.is_empty() {
            sources.push(format!("spBv1.0/{group}/D{kind}/{node}/{device}"));
        }
    }
    sources
}

/// Returns filters for the births whose certificates the filter `asked` matches.
pub fn births_behind(asked: &str) -> Vec<String> {
    if !asked.starts_with("$sparkplug/") {
        return Vec::new();
    }
    let behind = |births: &&str| {
        let common = filter::intersection(asked, &certificate_of(births))?;
        common.strip_prefix(CERTIFICATE_PREFIX).map(str::to_owned)
    };
    BIRTHS.iter().filter_map(behind).collect()
}
