//! The report that a link sends to the cluster at its other end, and that cluster's list of sites.
//!
//! A [`SiteReport`] is JSON on the wire and in `__mqtt_sessions`. Releases of any age exchange it,
//! so a new key must be optional, and the enums must get no new values.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use mainstem_config::DORMANT_AFTER_MS;
use serde::{Deserialize, Serialize};

/// The topic to which a link publishes its [`SiteReport`], at QoS 0.
pub const SITE_REPORT_TOPIC: &str = "$link/report";
/// The maximum size of a report's payload and its sender's client id together.
pub const SITE_REPORT_BYTES_MAX: usize = 4096;
/// The longest time between two reports of a connected link.
pub const SITE_REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// The maximum length of each list in a report. A short item takes far more memory than JSON.
const LIST_ITEMS_MAX: usize = 32;
/// The age of the last report from which a site is silent.
const SILENT_AFTER_MS: i64 = 3 * SITE_REPORT_INTERVAL.as_millis() as i64;
/// The further time that a blocked or stalled link gets, because it may wait so long to reconnect.
const BACK_OFF_MS: i64 = 60_000;
/// The lag from which a site is behind.
const BEHIND_AFTER_SECONDS: u64 = 300;

/// The states of a site, the worst first. A site has the first state that applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteState {
    /// The site's reports have stopped.
    Silent,
    /// The link is blocked or stalled, or has set messages aside.
    Stuck,
    Behind,
    /// The node that runs the link is not healthy.
    Degraded,
    /// The site has been silent for so long that alerts ignore it.
    Dormant,
    Ok,
}

/// The worst thing that a report says. It is stored beside the report, so that counting the sites
/// decodes no JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteCondition {
    Ok = 0,
    Degraded = 1,
    Behind = 2,
    SetAside = 3,
    /// The link is blocked or stalled.
    Halted = 4,
}

/// The state of a link that has a connection over which to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteLinkState {
    Connected,
    Blocked,
    Stalled,
}

/// The health of the node that runs a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteHealth {
    Healthy,
    /// The node has a fault, and still serves.
    Degraded,
    /// The node is not ready.
    Impaired,
}

/// The messages of one topic that a site has set aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteSetAside {
    /// The topic's name at the site.
    pub topic: String,
    pub messages: u64,
    /// The reason for which the destination has rejected the first message.
    pub reason: String,
}

/// A link's own account of itself and its node. Any client can send one, so no value is trusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteReport {
    /// The link's name at the site.
    pub link: String,
    pub link_state: SiteLinkState,
    /// The release that the link's node runs.
    pub version: String,
    pub health: SiteHealth,
    /// `None` if the link does not know its lag, or sends nothing.
    pub lag_records: Option<u64>,
    pub lag_seconds: Option<u64>,
    /// The number of messages that are set aside.
    #[serde(default)]
    pub set_aside: u64,
    /// The number of skipped records by reason, since the link started on its node.
    #[serde(default)]
    pub skipped: BTreeMap<String, u64>,
    pub last_error: Option<String>,
    /// The first few topics of the set-aside messages.
    #[serde(default)]
    pub set_aside_topics: Vec<SiteSetAside>,
    /// The first few reasons for which the node is not healthy.
    #[serde(default)]
    pub faults: Vec<String>,
    /// Whether the link still sends records again after a rewind. A [`Site`] has only the state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_resending: bool,
    /// The link's positions, which this cluster returns to it after a restore. A [`Site`] has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bookmark: Option<String>,
}

/// A site and its last report.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Site {
    /// The client id of the site's link, under which this cluster keeps the link's session.
    pub client_id: String,
    /// `None` for an anonymous link.
    pub user: Option<String>,
    pub state: SiteState,
    /// The time at which the last report arrived, by this cluster's clock.
    pub reported_at_ms: i64,
    pub report_age_seconds: u64,
    #[serde(flatten)]
    pub report: SiteReport,
}

/// All sites of a cluster, the worst first.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SiteList {
    pub sites: Vec<Site>,
    /// The reasons for which the list may be incomplete.
    pub notes: Vec<String>,
}

// === impl SiteState ===

impl SiteState {
    /// All states, in the order of the variants.
    pub const ALL: [Self; 6] = [
        Self::Silent,
        Self::Stuck,
        Self::Behind,
        Self::Degraded,
        Self::Dormant,
        Self::Ok,
    ];

    /// Returns the state's name as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Silent => "silent",
            Self::Stuck => "stuck",
            Self::Behind => "behind",
            Self::Degraded => "degraded",
            Self::Dormant => "dormant",
            Self::Ok => "ok",
        }
    }
}

// === impl SiteCondition ===

impl SiteCondition {
    pub fn from_code(code: u8) -> Option<Self> {
        [
            Self::Ok,
            Self::Degraded,
            Self::Behind,
            Self::SetAside,
            Self::Halted,
        ]
        .into_iter()
        .find(|condition| *condition as u8 == code)
    }

    /// Returns the state of a site whose last report has this condition, and is `age_ms` old.
    pub fn state(self, age_ms: i64) -> SiteState {
        let back_off_ms = if self == Self::Halted { BACK_OFF_MS } else { 0 };
        if age_ms > DORMANT_AFTER_MS {
            return SiteState::Dormant;
        }
        if age_ms > SILENT_AFTER_MS + back_off_ms {
            return SiteState::Silent;
        }

        match self {
            Self::Ok => SiteState::Ok,
            Self::Degraded => SiteState::Degraded,
            Self::Behind => SiteState::Behind,
            Self::SetAside | Self::Halted => SiteState::Stuck,
        }
    }
}

// === impl SiteHealth ===

impl SiteHealth {
    /// Returns the name as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Impaired => "impaired",
        }
    }
}

// === impl SiteReport ===

impl SiteReport {
    /// Returns `None` if `json` is malformed, or has too long a list.
    pub fn parse(json: &[u8]) -> Option<Self> {
        // The parser would not check the UTF-8 of unknown keys' values.
        let report: Self = serde_json::from_str(str::from_utf8(json).ok()?).ok()?;
        let lengths = [
            report.skipped.len(),
            report.set_aside_topics.len(),
            report.faults.len(),
        ];
        let is_short = lengths.iter().all(|length| *length <= LIST_ITEMS_MAX);
        is_short.then_some(report)
    }

    /// Returns the state of a site that has just sent this report.
    pub fn state(&self) -> SiteState {
        self.condition().state(0)
    }

    pub fn condition(&self) -> SiteCondition {
        if self.link_state != SiteLinkState::Connected {
            SiteCondition::Halted
        } else if self.set_aside > 0 {
            SiteCondition::SetAside
        } else if self.is_resending || self.lag_seconds > Some(BEHIND_AFTER_SECONDS) {
            SiteCondition::Behind
        } else if self.health == SiteHealth::Healthy {
            SiteCondition::Ok
        } else {
            SiteCondition::Degraded
        }
    }

    /// Removes the error texts, which can name any topic or file of the site. Returns whether there
    /// were any.
    pub fn remove_texts(&mut self) -> bool {
        let had_texts = self.last_error.is_some()
            || !self.set_aside_topics.is_empty()
            || !self.faults.is_empty();
        self.last_error = None;
        self.set_aside_topics.clear();
        self.faults.clear();
        had_texts
    }
}

// === impl Site ===

impl Site {
    /// Returns the key that sorts the worst site first. Within a state, that is the longest silence
    /// or the longest lag.
    pub fn rank(&self) -> (SiteState, Reverse<u64>, &str) {
        let seconds = match self.state {
            SiteState::Silent | SiteState::Dormant => self.report_age_seconds,
            SiteState::Stuck | SiteState::Behind => self.report.lag_seconds.unwrap_or(0),
            // A lag of a few seconds would only shuffle the list.
            SiteState::Degraded | SiteState::Ok => 0,
        };
        (self.state, Reverse(seconds), &self.client_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_has_the_first_state_that_applies() {
        let json =
            br#"{"link":"a","link_state":"connected","version":"9","health":"healthy","later":1}"#;
        let mut report = SiteReport::parse(json).unwrap();
        assert_eq!(report.condition().state(45_000), SiteState::Ok);

        report.health = SiteHealth::Impaired;
        report.lag_seconds = Some(300);
        assert_eq!(report.condition().state(0), SiteState::Degraded);
        report.lag_seconds = Some(301);
        assert_eq!(report.condition().state(0), SiteState::Behind);
        report.set_aside = 1;
        assert_eq!(report.condition().state(0), SiteState::Stuck);
        assert_eq!(report.condition().state(45_001), SiteState::Silent);

        report.link_state = SiteLinkState::Blocked;
        assert_eq!(report.condition().state(105_000), SiteState::Stuck);
        assert_eq!(report.condition().state(105_001), SiteState::Silent);
        assert_eq!(report.condition().state(7 * 86_400_000), SiteState::Silent);
        assert_eq!(
            report.condition().state(7 * 86_400_000 + 1),
            SiteState::Dormant
        );
    }
}
