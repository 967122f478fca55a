//! The trash holds directories and segments that the metadata does not name, and journal rings that
//! could not be replayed into their segments.
//!
//! Such a file may be left over from a deletion that a crash interrupted. But the file may also be
//! the only copy after the metadata was lost or restored from an old backup. So the file is first
//! moved to `<dir>/trash/<wall clock ms>-<what it was>`, and is deleted after a day of the node's
//! uptime.
//!
//! ```text
//! "MSTS"  version u32  { seen ms u64  bytes of the name u16  name }*  crc32c u32
//! ```
//! The file `trash-seen` records how long each entry has been seen in the trash, summed over all
//! runs. If that file is missing or corrupt, the times restart from zero.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use mainstem_env::{DirEntry, Fs};
use mainstem_record::fields::Fields;
use parking_lot::Mutex;

use crate::directory::paths;

/// The time for which an entry stays in the trash, so that an operator can notice and restore the
/// entry.
pub(crate) const KEPT: Duration = Duration::from_secs(24 * 60 * 60);

/// The number of starts whose rings stay in the trash. A node that is killed repeatedly must not
/// fill the disk with rings.
const RING_STARTS_MAX: usize = 4;

/// The name prefix of rings in the trash.
const RING_PREFIX: &str = "journal-";

pub(crate) const MAGIC: [u8; 4] = *b"MSTS";
pub(crate) const VERSION: u32 = 1;

/// The largest `trash-seen` file that is read.
const FILE_BYTES_MAX: usize = 16 << 20;

/// The time for which each trash entry has been seen, measured by the monotonic clock. The wall
/// clock is unusable: on a board without a battery, files written before the clock is set look
/// decades old a minute later.
#[derive(Default)]
pub(crate) struct TrashAges(Mutex<TrashAgesState>);

#[derive(Default)]
struct TrashAgesState {
    /// The monotonic time at which the trash was last listed. `None` before the first listing.
    last: Option<Duration>,
    seen: Times,
}

/// The time seen, by entry name.
type Times = BTreeMap<String, Duration>;

/// Moves `path` into the trash of the log in `dir`, and returns the new path. Blocks.
pub(crate) fn put(
    fs: &dyn Fs,
    dir: &Path,
    path: &Path,
    what: &str,
    wall_ms: i64,
) -> io::Result<PathBuf> {
    let trash = create(fs, dir)?;
    let place = move_into(fs, &trash, path, what, wall_ms)?;
    fs.sync_dir(&trash)?;
    if let Some(parent) = path.parent() {
        fs.sync_dir(parent)?;
    }
    Ok(place)
}

/// Durably creates the trash of the log in `dir`, and returns its path. Blocks.
pub(crate) fn create(fs: &dyn Fs, dir: &Path) -> io::Result<PathBuf> {
    let trash = paths::trash(dir);
    fs.create_dir_all(&trash)?;
    // Sync even if the trash existed, since a process may have ended before the name was durable.
    fs.sync_dir(dir)?;
    Ok(trash)
}

/// Moves `path` into `trash`, and returns the new path. The caller must sync first the trash, and
/// then the former parent. Blocks.
pub(crate) fn move_into(
    fs: &dyn Fs,
    trash: &Path,
    path: &Path,
    what: &str,
    wall_ms: i64,
) -> io::Result<PathBuf> {
    let mut place = trash.join(format!("{wall_ms}-{what}"));
    let mut again = 1;
    while fs.exists(&place)? {
        place = trash.join(format!("{wall_ms}-{what}-{again}"));
        again += 1;
    }
    fs.rename(path, &place)?;
    Ok(place)
}

/// Moves a ring into the trash and returns the new path. Deletes the rings of the oldest starts
/// beyond [`RING_STARTS_MAX`]. Blocks.
pub(crate) fn put_ring(fs: &dyn Fs, dir: &Path, path: &Path, wall_ms: i64) -> io::Result<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let place = put(fs, dir, path, &format!("{RING_PREFIX}{name}"), wall_ms)?;
    let trash = paths::trash(dir);
    let rings: Vec<(i64, String)> = fs
        .read_dir(&trash)?
        .into_iter()
        .filter_map(|entry| {
            let (ms, what) = entry.name.split_once('-')?;
            what.starts_with(RING_PREFIX).then_some(())?;
            Some((ms.parse().ok()?, entry.name))
        })
        .collect();
    // The rings of this start are kept, whatever the wall clock says.
    let others = rings.iter().map(|(ms, _)| *ms).filter(|ms| *ms != wall_ms);
    let others: BTreeSet<i64> = others.collect();
    let too_many = others.len().saturating_sub(RING_STARTS_MAX - 1);
    let oldest: BTreeSet<i64> = others.into_iter().take(too_many).collect();
    for (_, name) in rings.iter().filter(|(ms, _)| oldest.contains(ms)) {
        fs.remove_file(&trash.join(name))?;
    }
    Ok(place)
}

/// Deletes the entries that have been seen for [`KEPT`], and returns the number deleted. `now` is
/// monotonic time. Blocks.
pub(crate) fn empty(fs: &dyn Fs, dir: &Path, seen: &TrashAges, now: Duration) -> io::Result<usize> {
    let trash = paths::trash(dir);
    if !fs.exists(&trash)? {
        return Ok(0);
    }
    let mut removed = 0;
    let entries = fs.read_dir(&trash)?;
    for entry in seen.due(fs, &paths::trash_seen(dir), entries, now)? {
        let path = trash.join(&entry.name);
        if entry.is_dir {
            fs.remove_dir_all(&path)?;
        } else {
            fs.remove_file(&path)?;
        }
        tracing::info!(path = %path.display(), "permanently deleted from the trash");
        removed += 1;
    }
    Ok(removed)
}

// === impl TrashAges ===

impl TrashAges {
    /// Returns the entries that are due for deletion, and saves the times for the next run.
    fn due(
        &self,
        fs: &dyn Fs,
        file: &Path,
        entries: Vec<DirEntry>,
        now: Duration,
    ) -> io::Result<Vec<DirEntry>> {
        let mut looks = self.0.lock();
        let (before, passed) = match looks.last {
            Some(last) => (std::mem::take(&mut looks.seen), now.saturating_sub(last)),
            None => (load(fs, file), Duration::ZERO),
        };
        looks.last = Some(now);

        let mut due = Vec::new();
        for entry in entries {
            let seen = before
                .get(&entry.name)
                .map_or(Duration::ZERO, |seen| seen.saturating_add(passed));
            looks.seen.insert(entry.name.clone(), seen);
            if seen >= KEPT {
                due.push(entry);
            }
        }

        if looks.seen != before {
            fs.write_atomic(file, &encode(&looks.seen))?;
        }
        Ok(due)
    }
}

fn load(fs: &dyn Fs, file: &Path) -> Times {
    let bytes = fs.read(file, FILE_BYTES_MAX).unwrap_or_default();
    decode(&bytes).unwrap_or_default()
}

fn encode(seen: &Times) -> Vec<u8> {
    let mut out = Vec::new();
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    for (name, seen) in seen {
        // No file system allows a name that is too long for a `u16`.
        let Ok(len) = u16::try_from(name.len()) else {
            continue;
        };
        let ms = u64::try_from(seen.as_millis()).unwrap_or(u64::MAX);
        out.extend_from_slice(&ms.to_le_bytes());
        out.extend_from_slice(&len.to_le_bytes());
        out.extend_from_slice(name.as_bytes());
    }
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn decode(file: &[u8]) -> Option<Times> {
    let (body, crc) = file.split_last_chunk::<4>()?;
    let mut fields = Fields(body);
    let is_ours = crc32c::crc32c(body) == u32::from_le_bytes(*crc)
        && fields.take()? == MAGIC
        && fields.u32()? == VERSION;
    if !is_ours {
        return None;
    }
    let mut seen = Times::new();
    while !fields.0.is_empty() {
        let ms = fields.u64()?;
        let len = usize::from(u16::from_le_bytes(fields.take()?));
        let name = fields.slice(len)?;
        let name = String::from_utf8(name.to_vec()).ok()?;
        seen.insert(name, Duration::from_millis(ms));
    }
    Some(seen)
}

#[cfg(test)]
mod tests {
    use mainstem_env::{MemFs, OpenMode};

    use super::*;

    /// What an earlier build has written is read, byte by byte (docs/internals/formats.md).
    #[test]
    fn format_of_the_times_does_not_change() {
        let seen = Times::from([("5-x.log".to_owned(), Duration::from_millis(0x0102))]);
        let mut file = b"MSTS\x01\0\0\0\x02\x01\0\0\0\0\0\0\x07\x005-x.log".to_vec();
        file.extend(crc32c::crc32c(&file).to_le_bytes());
        assert_eq!(encode(&seen), file);
        assert_eq!(decode(&file), Some(seen));
    }

    #[test]
    fn trash_is_kept_for_its_time_and_replaces_nothing() {
        let fs = MemFs::new();
        let dir = Path::new("/log");
        fs.create_dir_all(&dir.join("partitions")).expect("made");
        let path = dir.join("partitions").join("x.log");
        for content in [b"a", b"b"] {
            let file = fs.open(&path, OpenMode::Create).expect("made");
            file.write_all_vectored_at(&[io::IoSlice::new(content)], 0)
                .expect("written");
            put(&fs, dir, &path, "x.log", 5).expect("moved");
            assert!(!fs.exists(&path).expect("known"));
        }
        let names = |fs: &MemFs| {
            let entries = fs.read_dir(&paths::trash(dir)).expect("read");
            entries.into_iter().map(|e| e.name).collect::<Vec<_>>()
        };
        assert_eq!(names(&fs), ["5-x.log", "5-x.log-1"]);
        let (seen, start) = (TrashAges::default(), Duration::from_secs(7));
        let empty_at = |seen: &TrashAges, after: Duration| {
            empty(&fs, dir, seen, start + after).expect("emptied")
        };
        assert_eq!(empty_at(&seen, Duration::ZERO), 0);
        assert_eq!(empty_at(&seen, KEPT - Duration::from_nanos(1)), 0);
        // Another run has not seen them for a day, however old they are.
        let again = TrashAges::default();
        assert_eq!(empty_at(&again, 9 * KEPT), 0);
        assert_eq!(empty_at(&again, 9 * KEPT), 0);
        // What the runs have seen counts together.
        assert_eq!(empty_at(&again, 9 * KEPT + Duration::from_millis(1)), 2);
        assert!(names(&fs).is_empty());
    }

    #[test]
    fn times_are_read_back_and_damage_begins_anew() {
        let seen = Times::from([
            ("5-x.log".to_owned(), Duration::from_millis(7)),
            ("6-y".to_owned(), Duration::ZERO),
        ]);
        let file = encode(&seen);
        assert_eq!(decode(&file), Some(seen));
        for at in 0..file.len() {
            let mut bad = file.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad), None);
            assert_eq!(decode(&file[..at]), None);
        }
    }

    #[test]
    fn rings_of_the_newest_starts_stay_and_all_of_this_one() {
        let fs = MemFs::new();
        let dir = Path::new("/log");
        fs.create_dir_all(&paths::journal(dir)).expect("made");
        // The last one was before the clock was set.
        let starts = [10, 20, 30, 40, 50, 60, 1];
        for wall_ms in starts {
            for shard in 0..3 {
                let ring = paths::ring(dir, shard);
                fs.open(&ring, OpenMode::Create).expect("made");
                put_ring(&fs, dir, &ring, wall_ms).expect("moved");
            }
        }
        let entries = fs.read_dir(&paths::trash(dir)).expect("read");
        let names: BTreeSet<String> = entries.into_iter().map(|e| e.name).collect();
        let expected = [1, 40, 50, 60]
            .into_iter()
            .flat_map(|ms| (0..3).map(move |shard| format!("{ms}-journal-{shard}.ring")));
        assert_eq!(names, expected.collect());
    }
}
