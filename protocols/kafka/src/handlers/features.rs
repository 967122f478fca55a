//! Features (KIP-584), as reported by ApiVersions and changed by UpdateFeatures.
//!
//! Every feature follows from the cluster's feature level, which rises automatically. So an update
//! succeeds only if it changes nothing.

use kafka_protocol::messages::{
    ApiVersionsResponse, UpdateFeaturesRequest, UpdateFeaturesResponse,
    api_versions_response::{FinalizedFeatureKey, SupportedFeatureKey},
    update_features_request::FeatureUpdateKey,
    update_features_response::UpdatableFeatureResult,
};
use mainstem_broker_kafka::{ErrorCode, FeatureLevel, TopicError, security::Resource};

use super::{error_fields, text};
use crate::context::Call;

/// The first ApiVersions in which a supported feature may begin at level 0 (KAFKA-17011).
const LEVEL_ZERO_FROM: i16 = 4;
/// The first UpdateFeatures whose response has no result for each feature.
const NO_RESULTS_FROM: i16 = 2;
/// Upgrade, safe downgrade and unsafe downgrade.
const UPGRADE_TYPES: std::ops::RangeInclusive<i8> = 1..=3;

/// A feature, with its level at each feature level of the cluster. Level 0 is off.
struct Feature {
    name: &'static str,
    levels: [i16; FeatureLevel::LATEST.0 as usize],
}

const FEATURES: &[Feature] = &[
    // The consumer protocol (KIP-848).
    Feature {
        name: "group.version",
        levels: [0, 1, 1, 1, 1, 1, 1, 1, 1],
    },
    Feature {
        name: "mainstem.version",
        levels: [1, 2, 3, 4, 5, 6, 7, 8, 9],
    },
    // Level 25 is Kafka's 4.0-IV3. Consoles choose their features by this level, and know only the
    // levels of older releases.
    Feature {
        name: "metadata.version",
        levels: [25, 25, 25, 25, 25, 25, 25, 25, 25],
    },
    // Share groups (KIP-932).
    Feature {
        name: "share.version",
        levels: [0, 0, 1, 1, 1, 1, 1, 1, 1],
    },
    // Java clients use KIP-890 from level 2.
    Feature {
        name: "transaction.version",
        levels: [0, 2, 2, 2, 2, 2, 2, 2, 2],
    },
];

// === impl Feature ===

impl Feature {
    fn level_at(&self, cluster: FeatureLevel) -> i16 {
        let index = usize::from(cluster.0).saturating_sub(1);
        self.levels.get(index).copied().unwrap_or(0)
    }
}

/// Adds the supported and the finalized features.
pub(super) fn describe(call: &Call<'_>, response: &mut ApiVersionsResponse) {
    let cluster = call.broker().image().feature_level;
    // Clients keep the finalized features with the highest epoch.
    response.finalized_features_epoch = cluster.0.into();
    for feature in FEATURES {
        let lowest = feature.level_at(FeatureLevel::V1);
        if lowest > 0 || call.version >= LEVEL_ZERO_FROM {
            let supported = SupportedFeatureKey::default()
                .with_name(text(feature.name))
                .with_min_version(lowest)
                .with_max_version(feature.level_at(FeatureLevel::LATEST));
            response.supported_features.push(supported);
        }
        let level = feature.level_at(cluster);
        if level > 0 {
            let finalized = FinalizedFeatureKey::default()
                .with_name(text(feature.name))
                .with_min_version_level(level)
                .with_max_version_level(level);
            response.finalized_features.push(finalized);
        }
    }
}

/// As in Kafka, one rejected update fails the whole request.
pub(crate) async fn update(
    call: &Call<'_>,
    request: UpdateFeaturesRequest,
) -> UpdateFeaturesResponse {
    let cluster = call.broker().image().feature_level;
    let authorized = call.authorize(Resource::Cluster).map_err(TopicError::from);
    let checked = authorized.and_then(|()| {
        request
            .feature_updates
            .iter()
            .try_for_each(|update| check(update, cluster))
    });
    let (code, message) = error_fields(call, checked.as_ref().err());
    let mut response = UpdateFeaturesResponse::default()
        .with_error_code(code)
        .with_error_message(message);
    if checked.is_ok() && call.version < NO_RESULTS_FROM {
        let results = request.feature_updates.into_iter().map(|update| {
            UpdatableFeatureResult::default()
                .with_feature(update.feature)
                .with_error_message(None)
        });
        response.results = results.collect();
    }
    response
}

fn check(update: &FeatureUpdateKey, cluster: FeatureLevel) -> Result<(), TopicError> {
    let name = update.feature.as_str();
    let asked = update.max_version_level;
    let feature = FEATURES.iter().find(|feature| feature.name == name);
    let level_at = |cluster| feature.map_or(0, |feature| feature.level_at(cluster));
    let level = level_at(cluster);
    let highest = level_at(FeatureLevel::LATEST);

    let why = if !UPGRADE_TYPES.contains(&update.upgrade_type) {
        format!("unknown upgrade type {}", update.upgrade_type)
    } else if feature.is_none() {
        "Mainstem does not have this feature".to_owned()
    } else if asked == level {
        return Ok(());
    } else if asked < level {
        format!("it is at level {level}, and Mainstem never downgrades a feature")
    } else if asked > highest {
        format!("the highest supported level is {highest}")
    } else {
        format!(
            "it rises to level {highest} by itself once all nodes are upgraded, and none holds it \
             back with mainstem.feature.level.max"
        )
    };
    Err(TopicError {
        code: ErrorCode::InvalidUpdateVersion,
        message: format!("cannot set feature {name} to level {asked}: {why}"),
    })
}
