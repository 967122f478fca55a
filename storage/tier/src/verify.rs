//! Checking a whole store without the metadata, while nodes may be using it.
//!
//! Of each partition, the manifests with the highest `seq` are checked with all that they name, as a
//! restore would use them. A live cluster deletes an object only after it has committed a manifest
//! without it. So a flaw is damage only if a later listing shows the same newest manifests; otherwise
//! the new ones are checked, without reading again what was sound.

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

/// How often a partition is checked while it has both flaws and new commits. What is flawed in the last
/// two rounds is damage.
const ROUNDS_MAX: usize = 8;

/// A deletion that is in progress deletes some object within this time.
const DELETION_PAUSE: Duration = Duration::from_secs(2);

/// What [`verify_store`] has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Damaged and missing objects by key, with the first flaw of each.
    pub damage: BTreeMap<String, String>,
    /// Objects that no manifest will ever name. The sweep deletes them.
    pub orphans: BTreeSet<String>,
    /// How much was checked.
    pub progress: Progress,
}

/// How far [`verify_store`] is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Partitions that are checked.
    pub partitions: usize,
    /// Partitions in the store.
    pub partitions_total: usize,
    /// Segments that were read.
    pub segments: u64,
    /// Bytes of packs that were read.
    pub bytes: u64,
    /// Bytes of all objects at the start.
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
    /// The segments of the current partition that were sound, by pack and position.
    sound: BTreeSet<(Key, u64)>,
}

/// What one pass over a partition has found.
#[derive(Default)]
struct Round {
    flaws: BTreeMap<Key, String>,
    named: BTreeSet<Key>,
    /// A manifest or a page is unreadable, so `named` is incomplete.
    is_partial: bool,
}

/// Reads every object that the newest manifests name, and checks it against its digests. Changes nothing.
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
    let sizes = partitions.values().flat_map(|it| it.objects.values());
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
                let later = self.list(&Key::partition_prefix(id)).await?.remove(&id);
                let later = later.unwrap_or_default();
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

    /// Objects of two commits show that the first was made, and so had a manifest. That is no damage
    /// while they are being deleted.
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
        let flaws = round.flaws.into_iter();
        let flaws = flaws.map(|(key, flaw)| (key.to_string(), flaw));
        self.report.damage.extend(flaws);
        let Some(newest) = listing.newest_seq().filter(|_| !round.is_partial) else {
            return;
        };
        // Objects of a later commit are in flight.
        let unnamed = listing
            .objects
            .keys()
            .filter(|it| !round.named.contains(it));
        let unnamed = unnamed.filter(|key| key.seq <= newest).map(Key::to_string);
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
    /// What was read; `None` if it has a flaw, which is noted.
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
