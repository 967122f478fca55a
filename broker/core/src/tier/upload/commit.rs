//! Committing a manifest, and settling a commit whose outcome is unknown.

use std::{collections::BTreeSet, time::Duration};

use mainstem_metadata::{Command, CommitTier, ManifestRef, ProposeError, TierChange};
use mainstem_record::{LeaderEpoch, Offset};
use mainstem_tier::{Entry, Key};
use prometheus::{IntCounter, IntCounterVec, Opts, Registry};

use super::{Catalog, Failure, NextRun, View, Worker};
use crate::tier::describe::{describe, origin};

/// What a commit does, besides trimming the manifest and describing the topic anew.
pub(super) enum Change {
    Keep,
    Append {
        /// Of packs that were read back.
        entries: Vec<Entry>,
        epoch: LeaderEpoch,
    },
    /// To the segment at `base`, after which the tier ends at `end`.
    Rewind {
        base: Offset,
        end: Offset,
    },
}

/// A commit whose objects are all in the store.
pub(super) struct Proposal {
    commit: CommitTier,
    catalog: Catalog,
    /// What the manifest before it names and this one does not, that manifest included.
    released: BTreeSet<Key>,
}

/// How proposals ended.
#[derive(Clone)]
pub(super) struct CommitMetrics {
    committed: IntCounter,
    rejected: IntCounter,
    unknown: IntCounter,
}

// === impl CommitMetrics ===

impl CommitMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let options = Opts::new(
            "mainstem_tier_commits_total",
            "Manifests that this node proposed to the metadata, by result.",
        );
        let commits = IntCounterVec::new(options, &["result"])?;
        registry.register(Box::new(commits.clone()))?;
        Ok(Self {
            committed: commits.with_label_values(&["committed"]),
            rejected: commits.with_label_values(&["rejected"]),
            unknown: commits.with_label_values(&["unknown"]),
        })
    }
}

// === impl Worker ===

impl Worker {
    /// Commits a manifest without new segments, if the current one is missing or out of date, or if objects
    /// of the next `seq` have to be passed.
    pub(super) async fn refresh(
        &mut self,
        view: &View,
        catalog: &Catalog,
    ) -> Result<NextRun, Failure> {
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
        self.commit(catalog, Change::Keep).await?;
        Ok(NextRun::Now)
    }

    /// Writes the successor of `base` and commits it.
    pub(super) async fn commit(&mut self, base: &Catalog, change: Change) -> Result<(), Failure> {
        let written = self.write_manifest(base, change).await;
        // The manifest or a page may be there all the same.
        self.in_doubt = Some(written.inspect_err(|_| self.sweep_soon())?);
        self.settle().await
    }

    async fn write_manifest(&self, base: &Catalog, change: Change) -> Result<Proposal, Failure> {
        let store = &*self.store;
        self.tier.check().await?;
        let view = self.view()?;
        if view.record.tier_seq() != base.seq {
            return Err(Failure::Stale);
        }
        let (seq, log_start) = (base.seq + 1, view.record.log_start);
        let (mut manifest, mut released) = base.trimmed(log_start, store).await?;
        released.extend(base.object.map(|(key, _)| key));
        manifest.topic = describe(&view.image, &view.topic, &view.config);
        // A log start that has passed new segments meanwhile is left to the next commit.
        let mut trimmed_to = log_start;
        let change = match change {
            Change::Keep => TierChange::Keep,
            Change::Append { entries, epoch } => {
                if entries.first().is_some_and(|first| first.end <= log_start) {
                    trimmed_to = base.trimmed_to;
                }
                let end = entries.last().map_or(manifest.end(), |last| last.end);
                let appended = manifest.append(&entries, end, epoch);
                appended.map_err(|overlap| Failure::Local(overlap.to_string()))?;
                TierChange::Append(entries.iter().map(|entry| entry.id).collect())
            }
            // The packs that this releases are left to the sweep, which keeps them until they are replaced.
            Change::Rewind { base, end } => {
                manifest.truncate(end, store).await?;
                TierChange::Rewind(base)
            }
        };
        let env = &self.core.env;
        let written = manifest.write(env, store, seq, origin(env, &view.image));
        let written = written.await?;
        let commit = CommitTier {
            partition: self.id,
            leader: self.core.me(),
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

    /// Proposes the commit in doubt, again if need be: its `seq` lets it apply only once. The image says
    /// whether it did. Objects of a rejected commit are left to the sweep, since an earlier copy of the
    /// proposal may still apply until another commit has taken its `seq`.
    pub(super) async fn settle(&mut self) -> Result<(), Failure> {
        let Some(proposal) = self.in_doubt.take() else {
            return Ok(());
        };
        let commit = proposal.commit.clone();
        let answer = self.core.metadata.propose(Command::CommitTier { commit });
        let answer = answer.await;
        let image = self.core.image();
        let current = image.partition(self.id).and_then(|it| it.manifest());
        match answer {
            _ if current == Some(&proposal.commit.manifest) => {
                self.metrics.committed.inc();
                self.delete_released(proposal.commit.seq, proposal.released);
                self.adopt(proposal.catalog).await;
                Ok(())
            }
            // Tiering was turned off at once.
            Ok(_) => Err(Failure::Stale),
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

    /// How long a released object stays, for the readers of the manifest that named it.
    pub(in crate::tier) fn delete_delay(&self) -> Duration {
        let image = self.core.image();
        let topic = image.topic_by_id(self.id.topic);
        let delay_ms = topic.map(|topic| self.core.topic_config(topic).file_delete_delay_ms);
        Duration::from_millis(delay_ms.unwrap_or(0))
    }
}
