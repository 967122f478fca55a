//! The feature level, which says what every node of the cluster can read.
//!
//! A cluster upgrades node by node. So anything that an older node would reject or misread (a
//! metadata command or field, an inter-node message, an internal record, a config value) belongs to
//! a level, and is written only once [`Image::feature_level`](crate::Image::feature_level) has
//! reached that level. The metadata leader raises the level when every member of the quorum
//! supports the new level, and from then on rejects nodes that do not. The level never decreases. A
//! node can hold the level back with `mainstem.feature.level.max`.
//!
//! The metadata service finishes its start only at [`FeatureLevel::FLOOR`] or above, so no other
//! crate checks for a lower level. In this crate, old entries still replay at their own level.

use serde::{Deserialize, Serialize};

/// The ways in which an operator brings a cluster to [`FeatureLevel::FLOOR`].
pub(crate) const FLOOR_REMEDY: &str = "upgrade every node to 0.8.0 first and remove a lower \
     mainstem.feature.level.max, or stop all nodes and upgrade them together";

/// A set of formats and features. Each level includes all lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

/// Returns the reason why this node does not start beside `node`, which has reported `level`.
pub(crate) fn below_floor(node: u64, level: FeatureLevel) -> String {
    format!(
        "this release needs feature level {}, but node {node} supports or allows only level \
         {level}; {FLOOR_REMEDY}",
        FeatureLevel::FLOOR
    )
}

// === impl FeatureLevel ===

impl FeatureLevel {
    /// The first release, whose nodes report no level.
    pub const V1: Self = Self(1);
    /// Release 0.2.0: metadata format 4 and the rest that `docs/internals/feature-levels.md` lists.
    pub const V2: Self = Self(2);
    /// Release 0.3.0: metadata format 5 and the rest of that list.
    pub const V3: Self = Self(3);
    /// Release 0.4.0: metadata format 6 and the rest of that list.
    pub const V4: Self = Self(4);
    /// Release 0.5.0: metadata format 7 and the rest of that list.
    pub const V5: Self = Self(5);
    /// Release 0.6.0: metadata format 8 and the rest of that list.
    pub const V6: Self = Self(6);
    /// Release 0.7.0: metadata format 9 and the rest of that list.
    pub const V7: Self = Self(7);
    /// Release 0.8.0: metadata format 10 and the rest of that list.
    pub const V8: Self = Self(8);
    /// Release 0.9.0: metadata format 11 and the rest of that list.
    pub const V9: Self = Self(9);
    /// The highest level that this build supports.
    pub const LATEST: Self = Self::V9;
    /// The lowest level at which this build serves, which is that of the last release.
    pub const FLOOR: Self = Self::V8;

    /// The format number of this level's metadata commands and snapshots.
    pub(crate) const fn metadata_format(self) -> u16 {
        self.0.saturating_add(2)
    }

    pub(crate) fn is_first(&self) -> bool {
        *self == Self::V1
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::V1
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
