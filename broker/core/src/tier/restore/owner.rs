//! Detects whether the cluster that owns the store still runs.
//!
//! A restore that would take the store over writes the probe `restore.json`. Every node of the
//! owner looks for the probe, and objects by deleting the probe. So an idle owner writes nothing,
//! an owner with a full store can still answer, and no clocks are compared. An owner of release
//! 0.2.0 is detected only by newly added objects.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_record::PartitionId;
use mainstem_tier::{Key, Listing, Marker, MarkerError, StoreError, list_partitions};

use super::{Restore, RestoreError};
use crate::tier::{Tier, TierDown, Tiering};

/// The time that a restore waits for a sign of the owner.
const WATCH: Duration = Duration::from_secs(30);
/// The interval at which a restore checks whether the probe is gone.
const WATCH_PAUSE: Duration = Duration::from_millis(500);
/// The interval at which the owner's nodes look for a probe. A watch spans several intervals,
/// because a request may fail.
const ANSWER_INTERVAL: Duration = Duration::from_secs(5);

/// The newest object of each partition.
pub(super) type NewestKeys = BTreeMap<PartitionId, Key>;

pub(super) fn newest_keys(listings: &BTreeMap<PartitionId, Listing>) -> NewestKeys {
    let newest = listings
        .values()
        .filter_map(|listing| listing.objects.keys().last());
    newest.map(|key| (key.partition, *key)).collect()
}

/// Deletes the probes of restores while this cluster owns the store. The task needs no metadata
/// quorum.
pub(in crate::tier) async fn answer_probes(tiering: Arc<Tiering>, tier: Arc<Tier>) {
    let rounds = async {
        loop {
            tiering.node.env.sleep(ANSWER_INTERVAL).await;
            if let Err(error) = answer(&tiering, &tier).await {
                tracing::debug!(%error, "failed to answer the probe of a restore");
            }
        }
    };
    tiering.node.stop.run_until_cancelled(rounds).await;
}

async fn answer(tiering: &Tiering, tier: &Tier) -> Result<(), StoreError> {
    let image = tiering.node.image();
    let store = &**tier.unchecked_store();
    let me = image.brokers.get(&tiering.node.node_id());
    // A store that has lost the marker still belongs to this cluster.
    let is_unmarked = matches!(
        tier.store(),
        Err(TierDown::Missing | TierDown::Marker(MarkerError::Corrupt))
    ) && image.tier.store_marked;
    if me.is_some_and(|node| node.roles.gateway) || !(is_unmarked || tier.store().is_ok()) {
        return Ok(());
    }

    let cluster_id = match Marker::read_probe(store).await {
        Ok(None) => return Ok(()),
        Ok(Some(probe)) => probe.cluster_id,
        Err(MarkerError::Store(error)) => return Err(error),
        Err(MarkerError::Corrupt | MarkerError::Format(_)) => "unknown".to_owned(),
    };
    if cluster_id != image.cluster_id {
        tracing::warn!(
            %cluster_id,
            "another cluster tries to take the store of tiered storage over; rejecting its restore"
        );
    } else if is_unmarked {
        // This cluster's own restore is watching. If the store had the marker, that restore would
        // have taken over and left the probe behind.
        return Ok(());
    }

    store.delete(Marker::PROBE_KEY).await
}

impl Restore {
    /// Fails if the owner of the store answers a probe, or has added an object since `before` was listed.
    pub(super) async fn check_owner_gone(&self, before: &NewestKeys) -> Result<(), RestoreError> {
        self.begin_step("watching the store for a running owner", 0);
        let ours = Marker::new(&self.core.image().cluster_id);
        ours.write_probe(self.store())
            .await
            .map_err(RestoreError::store)?;
        let watched = self.is_owner_seen(&ours, before).await;
        // A restore at another node of this cluster may have taken over meanwhile.
        if watched.as_ref().is_ok_and(|is_seen| !is_seen)
            || Marker::read(self.store()).await == Ok(Some(ours))
        {
            return Ok(());
        }
        // If this fails, the store's owner deletes the probe.
        let _ = self.store().delete(Marker::PROBE_KEY).await;
        watched?;
        Err(RestoreError::OwnerRunning)
    }

    async fn is_owner_seen(
        &self,
        ours: &Marker,
        before: &NewestKeys,
    ) -> Result<bool, RestoreError> {
        let env = &self.core.env;
        let end = env.now().saturating_add(WATCH);
        while env.now() < end {
            env.sleep(WATCH_PAUSE).await;
            let probe = Marker::read_probe(self.store()).await;
            if probe.map_err(RestoreError::store)?.as_ref() != Some(ours) {
                return Ok(true);
            }
        }
        let listed = list_partitions(self.store(), Key::TOPICS_PREFIX).await;
        Ok(newest_keys(&listed.map_err(RestoreError::store)?) != *before)
    }
}
