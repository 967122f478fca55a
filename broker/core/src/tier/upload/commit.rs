//! Commits a manifest, and settles a commit whose outcome is unknown.

use std::{collections::BTreeSet, time::Duration};

use mainstem_env::metric;
use mainstem_metadata::{Command, CommitTier, ManifestRef, ProposeError, TierChange};
use mainstem_record::{LeaderEpoch, Offset};
use mainstem_tier::{Entry, Key};
use prometheus::{IntCounter, Registry};

use super::{Catalog, DutyError, NextRun, PartitionView, UploadWorker};
use crate::tier::describe::{describe, origin};

/// The change that a commit makes, in addition to trimming the manifest and updating the topic's
/// description.
pub(super) enum ManifestChange {
    Keep,
    Append {
        /// The entries of packs that were uploaded and read back.
        entries: Vec<Entry>,
        epoch: LeaderEpoch,
    },
    /// Rewinds to the segment at `base`, after which the tier ends at `end`.
    Rewind {
        base: Offset,
        end: Offset,
    },
}

/// A commit whose objects are all in the store.
pub(super) struct Proposal {
    commit: CommitTier,
    catalog: Catalog,
    /// The previous manifest, and the objects that only the previous manifest names.
    released: BTreeSet<Key>,
}

/// The counters of proposals, by outcome.
#[derive(Clone)]
pub(super) struct CommitMetrics {
    committed: IntCounter,
    rejected: IntCounter,
    unknown: IntCounter,
}

// === impl CommitMetrics ===

impl CommitMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let commits = metric!(registry, IntCounterVec "mainstem_tier_commits_total" ["result"],
            "Manifests that this node proposed to the metadata, by result."
        )?;
        Ok(Self {
            committed: commits.with_label_values(&["committed"]),
            rejected: commits.with_label_values(&["rejected"]),
            unknown: commits.with_label_values(&["unknown"]),
        })
    }
}

// === impl UploadWorker ===

impl UploadWorker {
    /// Commits a manifest without new segments, if the current manifest is missing or outdated, or
    /// if leftovers of the next `seq` must become orphans.
    pub(super) async fn refresh(
        &mut self,
        view: &PartitionView,
        catalog: &Catalog,
    ) -> Result<NextRun, DutyError> {
        let is_due = match catalog.object {
            None => !view.config.remote_log_copy_disable,
            Some(_) => {
                catalog.trimmed_to < view.record.log_start
                    || catalog.manifest.topic != describe(&view.image, &view.topic, &view.config)
            }
        };
        if !is_due && !self.sweep.has_leftovers(catalog.seq) {
            return Ok(NextRun::Round);
        }
        let tier = self.tier.clone();
        let _turn = tier.turn().await;
        self.commit(catalog, ManifestChange::Keep).await?;
        Ok(NextRun::Now)
    }

    /// Writes and commits the successor of `base`.
    pub(super) async fn commit(
        &mut self,
        base: &Catalog,
        change: ManifestChange,
    ) -> Result<(), DutyError> {
        let written = self.write_manifest(base, change).await;
        // Even after a failed write, the manifest or a page may be in the store.
        self.in_doubt = Some(written.inspect_err(|_| self.sweep_soon())?);
        self.settle().await
    }

    async fn write_manifest(
        &self,
        base: &Catalog,
        change: ManifestChange,
    ) -> Result<Proposal, DutyError> {
        let store = &*self.store;
        self.tier.check().await?;
        let view = self.view()?;
        if view.record.tier_seq() != base.seq {
            return Err(DutyError::Stale);
        }

        let seq = base.seq + 1;
        let log_start = view.record.log_start;
        let (mut manifest, mut released) = base.trimmed(log_start, store).await?;
        released.extend(base.object.map(|(key, _)| key));
        manifest.topic = describe(&view.image, &view.topic, &view.config);

        // If the log start has passed new segments meanwhile, the next commit trims those segments.
        let mut trimmed_to = log_start;
        let change = match change {
            ManifestChange::Keep => TierChange::Keep,
            ManifestChange::Append { entries, epoch } => {
                if entries.first().is_some_and(|first| first.end <= log_start) {
                    trimmed_to = base.trimmed_to;
                }
                let end = entries.last().map_or(manifest.end(), |last| last.end);
                manifest.append(&entries, end, epoch)?;
                TierChange::Append(entries.iter().map(|entry| entry.id).collect())
            }
            // The released packs are left to the sweep, which keeps a pack until the pack's
            // segments are uploaded again.
            ManifestChange::Rewind { base, end } => {
                manifest.truncate(end, store).await?;
                TierChange::Rewind(base)
            }
        };

        let env = &self.tiering.node.env;
        let written = manifest
            .write(env, store, seq, origin(env, &view.image))
            .await?;

        let commit = CommitTier {
            partition: self.id,
            leader: self.tiering.node.me(),
            seq,
            manifest: ManifestRef {
                key: written.key.to_string(),
                digest: written.digest.to_be_bytes(),
            },
            bytes: manifest.bytes(),
            max_timestamp: manifest.newest(),
            change,
        };
        let catalog = Catalog {
            seq,
            object: Some((written.key, written.digest)),
            manifest,
            trimmed_to,
        };
        Ok(Proposal {
            commit,
            catalog,
            released,
        })
    }

    /// Proposes the commit in doubt, and reads the outcome from the image. Repeating a proposal is
    /// safe, because the `seq` lets a commit apply only once. The objects of a rejected commit are
    /// left to the sweep, because an earlier copy of the proposal may still apply until another
    /// commit has taken the `seq`.
    pub(super) async fn settle(&mut self) -> Result<(), DutyError> {
        let Some(proposal) = self.in_doubt.take() else {
            return Ok(());
        };
        let commit = proposal.commit.clone();
        let answer = self
            .tiering
            .node
            .metadata
            .propose(Command::CommitTier { commit })
            .await;

        let image = self.tiering.node.image();
        let current = image
            .partition(self.id)
            .and_then(|record| record.manifest());
        match answer {
            _ if current == Some(&proposal.commit.manifest) => {
                self.metrics.committed.inc();
                self.delete_released(proposal.commit.seq, proposal.released);
                self.adopt(proposal.catalog).await;
                Ok(())
            }
            // The commit has applied, but tiering was turned off right afterwards.
            Ok(_) => Err(DutyError::Stale),
            Err(ProposeError::Apply(error)) => {
                self.metrics.rejected.inc();
                self.sweep_soon();
                Err(ProposeError::Apply(error).into())
            }
            Err(error) => {
                self.metrics.unknown.inc();
                self.in_doubt = Some(proposal);
                Err(error.into())
            }
        }
    }

    /// Returns the time for which a released object stays, for readers of the previous manifest.
    pub(in crate::tier) fn delete_delay(&self) -> Duration {
        let image = self.tiering.node.image();
        let topic = image.topic_by_id(self.id.topic);
        let delay_ms = topic.map(|topic| {
            self.tiering
                .partitions
                .topic_config(topic)
                .file_delete_delay_ms
        });
        Duration::from_millis(delay_ms.unwrap_or(0))
    }
}
