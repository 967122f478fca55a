//! The file `<data.dir>/life.json`, which proves how much data a broker has kept from its last
//! incarnation (seal protocol R2).
//!
//! ```text
//!              prepare(request)        begin(incarnation)           end()
//!   previous ──────────────────> asked ─────────────────> running ─────────> clean
//!                                                            └─ doubt() ──> doubtful
//! ```
//! Each step replaces and syncs the file before the broker continues. An incarnation is recorded
//! before it acknowledges anything, and a clean shutdown is recorded after everything is synced. So
//! a directory that was restored from a copy names a different incarnation than the last registered
//! one, and a stale clean shutdown cannot appear together with a newer incarnation.
//!
//! A registration whose response was lost is recognised by its request id, even after further
//! requests were sent. An incarnation that was never recorded has acknowledged nothing. (A copy
//! taken between `prepare` and `begin` cannot be distinguished from that case.)

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{Env, OpenMode};
use mainstem_record::Incarnation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{error::MetadataError, image::Broker};

/// The name of the file in the data directory.
pub const INCARNATION_FILE: &str = "life.json";
/// The path at which Linux exposes the id of the current boot.
pub const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// The only format that this build writes and reads.
const FILE_FORMAT: u64 = 1;
/// The maximum size of the file.
const FILE_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of recorded requests. Requests accumulate if a process repeatedly dies before
/// it has registered.
const REQUESTS_MAX: usize = 64;
/// A boot id is a UUID as text.
const BOOT_ID_BYTES_MAX: usize = 64;

/// A handle to a data directory's incarnation file. Cheap to clone.
#[derive(Clone)]
pub struct IncarnationFile {
    env: Env,
    path: PathBuf,
    boot_id: Option<String>,
    /// The boot id and the mount of the directory, which together name one page cache. A failed
    /// volume cannot record the failure, and a second mount drops the page cache without a
    /// reboot.
    boot_and_mount: Option<String>,
    /// The file's content. The lock is held during a write, so that the file is never older than
    /// this value.
    note: Arc<Mutex<Note>>,
}

/// The proof that a registration may present about the previous incarnation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// The incarnation whose acknowledged records are all present, if that is proven.
    pub intact: Option<Incarnation>,
    /// The incarnation that last used this directory, if that is proven.
    pub directory_life: Option<Incarnation>,
}

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Note {
    format: u64,
    /// The last incarnation that may have acknowledged a record.
    incarnation: Option<Incarnation>,
    /// The id of the boot in which the incarnation ran, optionally with the mount. A build that
    /// does not know mounts treats a value with a mount as a different boot.
    boot_id: Option<String>,
    /// True if the incarnation stopped with everything synced.
    clean: bool,
    /// True if the disk failed during the incarnation, so that the page cache may lack acknowledged
    /// records.
    doubtful: bool,
    /// The request id of the registration that may have followed the incarnation.
    request: Option<Uuid>,
    /// The ids of earlier requests that got no response. The field is omitted if empty, so that
    /// builds that do not know the field can read the file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    unanswered: Vec<Uuid>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document<T> {
    life: T,
    crc32c: u32,
}

// === impl IncarnationFile ===

impl IncarnationFile {
    /// Reads the file in `dir`. A missing or corrupt file proves nothing.
    ///
    /// # Errors
    /// Fails if the file cannot be read or the runtime stops.
    pub async fn load(env: &Env, dir: &Path) -> Result<Self, MetadataError> {
        let world = env.clone();
        let dir = dir.to_owned();
        let load = move || {
            let path = dir.join(INCARNATION_FILE);
            let note = read(&world, &path)?.unwrap_or(Note::EMPTY);
            let boot_id = boot_id(&world);
            let both = boot_id.as_ref().zip(world.fs.mount_instance(&dir));
            Ok(Self {
                boot_and_mount: both.map(|(boot_id, mount)| format!("{boot_id} {mount}")),
                boot_id,
                note: Arc::new(Mutex::new(note)),
                env: world,
                path,
            })
        };
        let loaded = env.blocking("incarnation file", load).await;
        loaded.unwrap_or(Err(MetadataError::ShuttingDown))
    }

    /// Returns the proof for the registration that follows `current`.
    pub fn claim(&self, current: Option<&Broker>) -> Claim {
        let note = self.note.lock();
        let Some((current, noted)) = current.zip(note.incarnation) else {
            return Claim::default();
        };
        // An incarnation that one of the recorded requests created has acknowledged nothing,
        // because otherwise the file would name that incarnation.
        let mut asked = note.unanswered.iter().chain(&note.request);
        let was_asked_for =
            current.incarnation > noted && asked.any(|request| *request == current.request);
        if current.incarnation != noted && !was_asked_for {
            return Claim::default();
        }
        let has_page_cache = note.boot_id.is_some()
            && (note.boot_id == self.boot_id || note.boot_id == self.boot_and_mount);
        let is_intact = !note.doubtful && (note.clean || has_page_cache);
        Claim {
            intact: is_intact.then_some(current.incarnation),
            directory_life: Some(current.incarnation),
        }
    }

    /// Returns whether the directory is as `current` left it at a clean shutdown. Unlike a matching
    /// boot id, a clean shutdown also proves that the directory is not a copy from before the last
    /// acknowledgement (R46).
    pub fn ended_cleanly(&self, current: &Broker) -> bool {
        let note = self.note.lock();
        note.clean && !note.doubtful && note.incarnation == Some(current.incarnation)
    }

    /// Durably records that a registration with this request id is about to be sent.
    ///
    /// # Errors
    /// Fails if the file cannot be written or the runtime stops.
    pub async fn prepare(&self, request: Uuid) -> Result<(), MetadataError> {
        self.store(move |note, _| {
            // The previous request may have created an incarnation, or may still do so.
            note.unanswered.extend(note.request.replace(request));
            let excess = note.unanswered.len().saturating_sub(REQUESTS_MAX);
            note.unanswered.drain(..excess);
        })
        .await
    }

    /// Durably records a new incarnation. Must be called before the incarnation acknowledges
    /// anything.
    ///
    /// # Errors
    /// Fails if the file cannot be written or the runtime stops.
    pub async fn begin(&self, incarnation: Incarnation) -> Result<(), MetadataError> {
        self.store(move |note, boot_id| {
            *note = Note {
                incarnation: Some(incarnation),
                boot_id: boot_id.clone(),
                ..Note::EMPTY
            };
        })
        .await
    }

    /// Durably records that the disk has failed, so that the next restart does not count as intact.
    ///
    /// # Errors
    /// Fails if the file cannot be written or the runtime stops.
    pub async fn doubt(&self) -> Result<(), MetadataError> {
        self.store(|note, _| note.doubtful = true).await
    }

    /// Durably records a clean shutdown. Must be called after everything is synced.
    ///
    /// # Errors
    /// Fails if the file cannot be written or the runtime stops.
    pub async fn end(&self) -> Result<(), MetadataError> {
        self.store(|note, _| note.clean = true).await
    }

    async fn store(
        &self,
        change: impl FnOnce(&mut Note, &Option<String>) + Send + 'static,
    ) -> Result<(), MetadataError> {
        let file = self.clone();
        let store = move || {
            let mut note = file.note.lock();
            let before = note.clone();
            let page_cache = file.boot_and_mount.clone().or_else(|| file.boot_id.clone());
            change(&mut note, &page_cache);

            let written = write(&file.env, &file.path, &note);
            if written.is_err() && !note.doubtful {
                *note = before;
            }
            written
        };

        let stored = self.env.blocking("incarnation file", store).await;
        stored.unwrap_or(Err(MetadataError::ShuttingDown))
    }
}

impl std::fmt::Debug for IncarnationFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IncarnationFile")
            .field("path", &self.path)
            .field("note", &self.note)
            .finish_non_exhaustive()
    }
}

// === impl Note ===

impl Note {
    /// The content that proves nothing.
    const EMPTY: Self = Self {
        format: FILE_FORMAT,
        incarnation: None,
        boot_id: None,
        clean: false,
        doubtful: false,
        request: None,
        unanswered: Vec::new(),
    };
}

/// Reads the file's content. Returns `None` if the file is missing, is corrupt or has another
/// format.
fn read(env: &Env, path: &Path) -> Result<Option<Note>, MetadataError> {
    if !env.fs.exists(path).map_err(|error| failed(path, error))? {
        return Ok(None);
    }
    let bytes = env
        .fs
        .read(path, FILE_BYTES_MAX)
        .map_err(|error| failed(path, error))?;
    let document: Option<Document<Note>> = serde_json::from_slice(&bytes).ok();
    let believed = document.filter(|document| {
        document.life.format == FILE_FORMAT
            && checksum(&document.life).is_ok_and(|sum| sum == document.crc32c)
    });
    if believed.is_none() {
        tracing::warn!(
            path = %path.display(),
            "incarnation file is corrupt; assuming an unclean shutdown with possible data loss"
        );
    }
    Ok(believed.map(|document| document.life))
}

fn write(env: &Env, path: &Path, note: &Note) -> Result<(), MetadataError> {
    let encoded = checksum(note)
        .and_then(|crc32c| serde_json::to_vec_pretty(&Document { life: note, crc32c }));
    let bytes = encoded.map_err(|error| failed(path, error.into()))?;
    if let Some(dir) = path.parent() {
        env.fs
            .create_dir_all(dir)
            .map_err(|error| failed(dir, error))?;
    }
    env.fs
        .write_atomic(path, &bytes)
        .map_err(|error| failed(path, error))
}

fn checksum(note: &Note) -> Result<u32, serde_json::Error> {
    serde_json::to_vec(note).map(|bytes| crc32c::crc32c(&bytes))
}

/// Returns the id of the machine's current boot, or `None` if the id is unavailable.
fn boot_id(env: &Env) -> Option<String> {
    let file = env.fs.open(Path::new(BOOT_ID_PATH), OpenMode::Read).ok()?;
    // The kernel reports no length for this file, so the loop reads until the end.
    let mut bytes = vec![0; BOOT_ID_BYTES_MAX];
    let mut filled = 0;
    while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return None,
        }
    }
    bytes.truncate(filled);
    let text = String::from_utf8(bytes).ok()?.trim().to_owned();
    (!text.is_empty()).then_some(text)
}

fn failed(path: &Path, error: io::Error) -> MetadataError {
    MetadataError::Io {
        path: path.to_owned(),
        error,
    }
}

#[cfg(test)]
mod tests;
