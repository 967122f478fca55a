//! Verifies a whole store without the metadata, while nodes may be using the store.
//!
//! For each partition, the manifests with the highest `seq` are verified with all objects that they
//! name, as a restore would use them. A live cluster deletes an object only after committing a
//! manifest without that object. So a flaw counts as corruption only if a later listing shows the
//! same newest manifests. Otherwise the new manifests are verified, without reading intact segments
//! again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_env::Env;
use mainstem_record::PartitionId;

use crate::{
    format::ObjectError,
    key::Key,
    listing::{Listing, list_partitions},
    manifest::{Entry, Manifest, PageSource},
    marker::{Marker, MarkerError},
    pack::verify_pack,
    store::Store,
};

/// The maximum number of rounds for a partition that has both flaws and new commits. An object that
/// is flawed in the last two rounds counts as corrupt.
const ROUNDS_MAX: usize = 8;

/// A deletion that is in progress deletes some object within this time.
const DELETION_PAUSE: Duration = Duration::from_secs(2);

/// The findings of [`verify_store`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The corrupt and missing objects by key, each with the first flaw.
    pub damage: BTreeMap<String, String>,
    /// The objects that no manifest will ever name, which the sweep deletes.
    pub orphans: BTreeSet<String>,
    /// The amount of data that was verified.
    pub progress: Progress,
}

/// The progress of [`verify_store`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of verified partitions.
    pub partitions: usize,
    /// The number of partitions in the store.
    pub partitions_total: usize,
    /// The number of segments that were read.
    pub segments: u64,
    /// The bytes of packs that were read.
    pub bytes: u64,
    /// The total size of all objects at the start.
    pub bytes_total: u64,
}

/// The store did not answer, or has a format that this version cannot check.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct VerifyError(String);

struct Verifier<'a, F> {
    env: &'a Env,
    store: &'a dyn Store,
    report: Report,
    on_progress: F,
    /// The intact segments of the current partition, by pack and position.
    sound: BTreeSet<(Key, u64)>,
}

/// The findings of one pass over a partition.
#[derive(Default)]
struct Round {
    flaws: BTreeMap<Key, String>,
    named: BTreeSet<Key>,
    /// True if a manifest or a page is unreadable, so that `named` is incomplete.
    is_partial: bool,
}

/// Reads every object that the newest manifests name, and verifies each against the digests.
/// Changes nothing.
pub async fn verify_store(
    env: &Env,
    store: &dyn Store,
    on_progress: impl FnMut(Progress),
) -> Result<Report, VerifyError> {
    let mut verifier = Verifier {
        env,
        store,
        report: Report::default(),
        on_progress,
        sound: BTreeSet::new(),
    };
    let partitions = verifier.list(Key::TOPICS_PREFIX).await?;
    verifier.check_marker(!partitions.is_empty()).await?;
    let sizes = partitions
        .values()
        .flat_map(|listing| listing.objects.values());
    verifier.report.progress.bytes_total = sizes.sum();
    verifier.report.progress.partitions_total = partitions.len();
    for (id, listing) in partitions {
        verifier.check_partition(id, listing).await?;
        verifier.report.progress.partitions += 1;
        (verifier.on_progress)(verifier.report.progress);
    }
    Ok(verifier.report)
}

impl<F: FnMut(Progress)> Verifier<'_, F> {
    async fn list(&mut self, prefix: &str) -> Result<BTreeMap<PartitionId, Listing>, VerifyError> {
        let listed = list_partitions(self.store, prefix).await;
        listed.map_err(|error| VerifyError(format!("failed to list the store: {error}")))
    }

    async fn check_marker(&mut self, has_objects: bool) -> Result<(), VerifyError> {
        let flaw = match Marker::read(self.store).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) if has_objects => "missing",
            Ok(None) => return Err(VerifyError("no store.json and no topics".to_owned())),
            Err(MarkerError::Corrupt) => "malformed",
            Err(error) => return Err(VerifyError(error.to_string())),
        };
        let damage = &mut self.report.damage;
        damage.insert(Marker::KEY.to_owned(), flaw.to_owned());
        Ok(())
    }

    async fn check_partition(
        &mut self,
        id: PartitionId,
        mut listing: Listing,
    ) -> Result<(), VerifyError> {
        if listing.newest_seq().is_none() {
            return self.check_without_manifest(id, &listing).await;
        }

        self.sound.clear();
        let mut flawed_before = BTreeMap::new();
        for rounds_left in (0..ROUNDS_MAX).rev() {
            let mut round = self.round(&listing).await?;
            if !round.flaws.is_empty() {
                let later = self
                    .list(&Key::partition_prefix(id))
                    .await?
                    .remove(&id)
                    .unwrap_or_default();
                if later.newest_manifests() != listing.newest_manifests() {
                    if rounds_left > 0 {
                        (listing, flawed_before) = (later, round.flaws);
                        continue;
                    }
                    round.flaws.retain(|key, _| flawed_before.contains_key(key));
                }
            }
            self.record(round, &listing);
            break;
        }
        Ok(())
    }

    /// Checks a partition without a manifest. Objects of two commits show that the first commit was
    /// made, and so had a manifest. The missing manifest is not corruption while the objects are
    /// being deleted.
    async fn check_without_manifest(
        &mut self,
        id: PartitionId,
        listing: &Listing,
    ) -> Result<(), VerifyError> {
        let seqs = || listing.objects.keys().map(|key| key.seq);
        if seqs().min() == seqs().max() {
            return Ok(());
        }
        self.env.sleep(DELETION_PAUSE).await;
        let prefix = Key::partition_prefix(id);
        if self.list(&prefix).await?.get(&id) == Some(listing) {
            let why = "the partition has no manifest".to_owned();
            self.report.damage.insert(prefix, why);
        }
        Ok(())
    }

    fn record(&mut self, round: Round, listing: &Listing) {
        let flaws = round
            .flaws
            .into_iter()
            .map(|(key, flaw)| (key.to_string(), flaw));
        self.report.damage.extend(flaws);
        if round.is_partial {
            return;
        }
        let Some(newest) = listing.newest_seq() else {
            return;
        };

        // Objects of a later commit are in flight.
        let unnamed = listing
            .objects
            .keys()
            .filter(|key| !round.named.contains(key))
            .filter(|key| key.seq <= newest)
            .map(Key::to_string);
        let temporary = listing.temporary.iter().filter(|(key, _)| key.seq < newest);
        let orphans = unnamed.chain(temporary.map(|(_, name)| name.clone()));
        self.report.orphans.extend(orphans);
    }

    async fn round(&mut self, listing: &Listing) -> Result<Round, VerifyError> {
        let mut round = Round::default();
        for key in listing.newest_manifests() {
            round.named.insert(key);
            let Some(manifest) = round.note(Manifest::load(self.store, key, None).await)? else {
                round.is_partial = true;
                continue;
            };
            let mut entries = Vec::new();
            for summary in manifest.pages() {
                round.named.insert(summary.key);
                match round.note(self.store.page(summary).await)? {
                    Some(page) => entries.extend_from_slice(summary.covered(&page)),
                    None => round.is_partial = true,
                }
            }
            entries.extend_from_slice(manifest.entries());
            round.named.extend(entries.iter().map(|entry| entry.pack));
            entries.retain(|entry| !self.sound.contains(&(entry.pack, entry.position)));
            let packs: Vec<&[Entry]> = entries.chunk_by(|a, b| a.pack == b.pack).collect();
            for pack in packs {
                self.check_pack(pack, &mut round).await?;
            }
        }
        Ok(round)
    }

    async fn check_pack(&mut self, pack: &[Entry], round: &mut Round) -> Result<(), VerifyError> {
        let checked = verify_pack(self.env, self.store, pack).await;
        if round.note(checked)?.is_some() {
            let progress = &mut self.report.progress;
            for entry in pack {
                self.sound.insert((entry.pack, entry.position));
                progress.segments += 1;
                progress.bytes += entry.pack_range().end - entry.position;
            }
            (self.on_progress)(*progress);
        }
        Ok(())
    }
}

impl Round {
    /// Returns the value that was read. For a flawed object, records the flaw and returns `None`.
    fn note<T>(&mut self, read: Result<T, ObjectError>) -> Result<Option<T>, VerifyError> {
        match read {
            Ok(value) => Ok(Some(value)),
            Err(ObjectError::Unavailable(why)) => Err(VerifyError(why)),
            Err(ObjectError::Damaged { key, flaw }) => {
                self.flaws.entry(key).or_insert_with(|| flaw.to_string());
                Ok(None)
            }
        }
    }
}
