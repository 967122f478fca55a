//! Recovers a partition's tiered history for a restore, from the store alone.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_env::Env;
use mainstem_record::{Offset, PartitionId};

use crate::{
    format::{Flaw, ObjectError},
    key::{Key, Kind},
    listing::Listing,
    manifest::{Entry, Manifest, TopicDescription},
    pack::{read_entries, verify_pack},
    store::Store,
};

/// The tiered history of a partition.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The recovered manifest, which ends with the last entry. The topic has no name if no manifest
    /// was readable.
    pub manifest: Manifest,
    /// The highest offset that a manifest mentions.
    pub reached: Offset,
    /// The highest `seq` of any object.
    pub seq: u64,
    /// The gaps in the offsets, each as the gap's first offset and the entry after the gap. The
    /// first gap may begin at 0.
    pub gaps: Vec<(Offset, Entry)>,
    /// The objects that were found corrupt or missing. Recovery rarely reads batches, so there may
    /// be more.
    pub flaws: Vec<ObjectError>,
}

/// The history of a partition that has no objects in the store.
impl From<Manifest> for Recovered {
    fn from(manifest: Manifest) -> Self {
        Self {
            manifest,
            reached: Offset::ZERO,
            seq: 0,
            gaps: Vec::new(),
            flaws: Vec::new(),
        }
    }
}

/// Recovers a partition from the manifest with the highest `seq`. Of several such manifests, the
/// one that lacks the fewest packs wins. If none is readable with all pages, the entries come from
/// the headers of the packs, because the sweep would otherwise delete the packs that no readable
/// manifest names. For the same reason, segments that packs hold beyond the manifest's end are
/// added.
///
/// # Errors
/// Fails if the store does not answer, or if an object has a format that this version cannot read.
pub async fn recover_partition(
    env: &Env,
    store: &dyn Store,
    partition: PartitionId,
    listing: &Listing,
) -> Result<Recovered, ObjectError> {
    let mut flaws = Vec::new();
    let mut candidates = Vec::new();
    for key in listing.newest_manifests() {
        let load = async {
            let manifest = Manifest::load(store, key, None).await?;
            Ok((manifest.all_entries(store).await?, manifest))
        };
        candidates.extend(unless_damaged(load.await, &mut flaws)?);
    }

    let best = candidates
        .into_iter()
        .min_by_key(|(entries, _)| missing_packs(entries, listing).len());
    let (entries, mut manifest) = match best {
        Some((mut entries, mut manifest)) => {
            let packs = packs_beyond(&entries, listing);
            entries.extend(append_packs(env, store, packs, &mut manifest, &mut flaws).await?);
            (entries, manifest)
        }
        None => rebuild(env, store, partition, listing, &mut flaws).await?,
    };
    flaws.extend(missing_packs(&entries, listing));

    let bounds = [manifest.end(), manifest.log_start(), manifest.restored_base];
    let reached = bounds.into_iter().max().unwrap_or(Offset::ZERO);
    let end = entries.last().map_or(manifest.end(), |last| last.end);
    manifest.truncate(end, store).await?;

    let ends = [Offset::ZERO]
        .into_iter()
        .chain(entries.iter().map(|entry| entry.end));
    let neighbours = ends.zip(entries.iter().copied());
    Ok(Recovered {
        manifest,
        reached,
        seq: listing.objects.keys().map(|key| key.seq).max().unwrap_or(0),
        gaps: neighbours.filter(|(end, next)| *end < next.base).collect(),
        flaws,
    })
}

/// Returns the value that was read. For a corrupt or missing object, adds the error to `flaws` and
/// returns `None`.
fn unless_damaged<T>(
    read: Result<T, ObjectError>,
    flaws: &mut Vec<ObjectError>,
) -> Result<Option<T>, ObjectError> {
    match read {
        Err(error @ ObjectError::Damaged { flaw, .. }) if !matches!(flaw, Flaw::Version(_)) => {
            if !flaws.contains(&error) {
                flaws.push(error);
            }
            Ok(None)
        }
        read => read.map(Some),
    }
}

fn missing_packs(entries: &[Entry], listing: &Listing) -> Vec<ObjectError> {
    let mut packs: Vec<Key> = entries.iter().map(|entry| entry.pack).collect();
    packs.dedup();
    packs.retain(|pack| !listing.objects.contains_key(pack));
    packs
        .into_iter()
        .map(|pack| Flaw::Missing.of(pack))
        .collect()
}

/// Returns the keys and sizes of the packs that may hold segments after `entries`. Such packs exist
/// if an upload did not reach the manifest, if that manifest is lost, or if the tier end was
/// rewound.
fn packs_beyond(entries: &[Entry], listing: &Listing) -> Vec<(Key, u64)> {
    let named: BTreeSet<Key> = entries.iter().map(|entry| entry.pack).collect();
    let goes_on = |key: Key, bytes: u64| {
        let last = entries.last();
        last.is_some_and(|last| last.pack == key && last.pack_range().end < bytes)
    };
    let objects = listing.objects.iter().map(|(key, bytes)| (*key, *bytes));
    objects
        .filter(|(key, _)| key.kind == Kind::Pack)
        .filter(|(key, bytes)| !named.contains(key) || goes_on(*key, *bytes))
        .collect()
}

/// Builds a manifest from the headers of all packs. The other fields come from the newest readable
/// manifest.
async fn rebuild(
    env: &Env,
    store: &dyn Store,
    partition: PartitionId,
    listing: &Listing,
    flaws: &mut Vec<ObjectError>,
) -> Result<(Vec<Entry>, Manifest), ObjectError> {
    let of_kind = |kind| {
        listing
            .objects
            .iter()
            .filter(move |object| object.0.kind == kind)
    };
    let mut manifest = Manifest::new(partition, TopicDescription::default());
    let manifests: Vec<Key> = of_kind(Kind::Manifest).map(|(key, _)| *key).collect();
    for key in manifests.into_iter().rev() {
        if let Some(older) = unless_damaged(Manifest::load(store, key, None).await, flaws)? {
            manifest = older;
            break;
        }
    }
    manifest.truncate(Offset::ZERO, store).await?;
    let packs: Vec<(Key, u64)> = of_kind(Kind::Pack)
        .map(|(key, bytes)| (*key, *bytes))
        .collect();
    let entries = append_packs(env, store, packs, &mut manifest, flaws).await?;
    Ok((entries, manifest))
}

/// Appends the segments that `packs` hold from the manifest's end on, and returns the appended
/// entries.
async fn append_packs(
    env: &Env,
    store: &dyn Store,
    packs: Vec<(Key, u64)>,
    manifest: &mut Manifest,
    flaws: &mut Vec<ObjectError>,
) -> Result<Vec<Entry>, ObjectError> {
    let mut by_base = BTreeMap::new();
    for (pack, bytes) in packs {
        let mut entries = Vec::new();
        unless_damaged(read_entries(store, pack, bytes, &mut entries).await, flaws)?;
        entries.retain(|entry| entry.base >= manifest.end());
        for entry in entries {
            // A segment is uploaded again when a copy is corrupt, and either pack may sort first.
            if !by_base.contains_key(&entry.base)
                || unless_damaged(verify_pack(env, store, &[entry]).await, flaws)?.is_some()
            {
                by_base.insert(entry.base, entry);
            }
        }
    }
    let mut entries: Vec<Entry> = by_base.into_values().collect();
    entries.retain(|entry| {
        entry.end > manifest.log_start()
            && manifest.append(&[*entry], entry.end, entry.epoch).is_ok()
    });
    Ok(entries)
}
