//! What a data directory proves of the last incarnation of its broker: `<data.dir>/life.json`
//! (seal protocol R2).
//!
//! ```text
//!              prepare(request)        begin(incarnation)           end()
//!  last life ──────────────────> asked ─────────────────> running ─────────> clean
//!                                                            └─ doubt() ──> doubtful
//! ```
//! Each step replaces the file, synced, before the next thing happens: a life is noted before it
//! acknowledges anything, and a clean end after everything is synced. So the file of a directory that
//! was restored from a copy names another life than the one that registered last, and a stale clean
//! end cannot stand beside a newer life. A registration of which the answer was lost is recognised by
//! its request, also after further ones were sent: a life that was never noted has acknowledged nothing.
//! (A copy that was made between `prepare` and `begin` cannot be told from that.)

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
/// Where Linux tells which boot this is.
pub const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// The format that this build writes; it reads no other.
const FILE_FORMAT: u64 = 1;
/// A larger file cannot be ours.
const FILE_BYTES_MAX: usize = 64 * 1024;
/// Requests that are remembered: a process that often dies before it has registered.
const REQUESTS_MAX: usize = 64;
/// A boot id is a UUID as text.
const BOOT_ID_BYTES_MAX: usize = 64;

/// What the directory says of lives. Cheap to clone.
#[derive(Clone)]
pub struct IncarnationFile {
    env: Env,
    path: PathBuf,
    boot_id: Option<String>,
    /// The boot id and the mount of the directory, which together name one page cache.
    boot_and_mount: Option<String>,
    notes_mount: bool,
    /// Held while the file is written: the file is never older than what is in here.
    note: Arc<Mutex<Note>>,
}

/// What a registration may say about the life before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    /// The life whose every acknowledged record is there.
    pub intact: Option<Incarnation>,
    /// The life that this directory was last used by.
    pub directory_life: Option<Incarnation>,
}

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Note {
    format: u64,
    /// The last life that may have acknowledged something.
    incarnation: Option<Incarnation>,
    /// The boot that it ran in, perhaps with the mount. A build that knows no mounts takes that for another boot.
    boot_id: Option<String>,
    /// It stopped with everything synced.
    clean: bool,
    /// The disk failed in it, so what is in the page cache may be less than was acknowledged.
    doubtful: bool,
    /// The request of the registration that may have followed it.
    request: Option<Uuid>,
    /// Those before it of which no answer was heard. Not written if there is none, as builds that do not know
    /// them expect it.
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
    /// Reads the file in `dir`. One that is missing or damaged proves nothing.
    ///
    /// # Errors
    /// The file cannot be read, or the runtime stops.
    pub async fn load(env: &Env, dir: &Path) -> Result<Self, MetadataError> {
        let (world, dir) = (env.clone(), dir.to_owned());
        let load = move || {
            let path = dir.join(INCARNATION_FILE);
            let note = read(&world, &path)?.unwrap_or(Note::EMPTY);
            let boot_id = boot_id(&world);
            let both = boot_id.as_ref().zip(world.fs.mount_instance(&dir));
            Ok(Self {
                boot_and_mount: both.map(|(boot_id, mount)| format!("{boot_id} {mount}")),
                boot_id,
                notes_mount: false,
                note: Arc::new(Mutex::new(note)),
                env: world,
                path,
            })
        };
        let loaded = env.blocking("incarnation file", load).await;
        loaded.unwrap_or(Err(MetadataError::ShuttingDown))
    }

    /// Has [`IncarnationFile::begin`] note the mount too. A volume that has failed takes no note of that, and
    /// loses its page cache without a reboot when it is mounted again.
    #[must_use]
    pub fn noting_mount(mut self) -> Self {
        self.notes_mount = true;
        self
    }

    /// What the registration that follows `current` may say.
    pub fn claim(&self, current: Option<&Broker>) -> Claim {
        let note = self.note.lock();
        let Some((current, noted)) = current.zip(note.incarnation) else {
            return Claim::default();
        };
        // Lives that our own requests made have acknowledged nothing, or they would be noted.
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

    /// Whether the directory is as `current` left it at a clean shutdown. Unlike the boot id, that also
    /// proves that it is no copy from before the last acknowledgement (R46).
    pub fn ended_cleanly(&self, current: &Broker) -> bool {
        let note = self.note.lock();
        note.clean && !note.doubtful && note.incarnation == Some(current.incarnation)
    }

    /// Notes durably that a registration with this request is about to be sent.
    ///
    /// # Errors
    /// The file cannot be written, or the runtime stops.
    pub async fn prepare(&self, request: Uuid) -> Result<(), MetadataError> {
        self.store(move |note, _| {
            // The last one may have made a life, or may yet.
            note.unanswered.extend(note.request.replace(request));
            let excess = note.unanswered.len().saturating_sub(REQUESTS_MAX);
            note.unanswered.drain(..excess);
        })
        .await
    }

    /// Notes durably the life that has begun; before it acknowledges anything.
    ///
    /// # Errors
    /// The file cannot be written, or the runtime stops.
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

    /// Notes durably that the disk has failed: that the process dies proves nothing any more.
    ///
    /// # Errors
    /// The file cannot be written, or the runtime stops.
    pub async fn doubt(&self) -> Result<(), MetadataError> {
        self.store(|note, _| note.doubtful = true).await
    }

    /// Notes durably a clean end; after everything was synced.
    ///
    /// # Errors
    /// The file cannot be written, or the runtime stops.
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
            let with_mount = file.boot_and_mount.clone().filter(|_| file.notes_mount);
            change(&mut note, &with_mount.or_else(|| file.boot_id.clone()));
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
    /// Nothing is known.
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

/// The note in the file, if there is one that can be believed.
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

/// Which boot of the machine this is; `None` where it cannot be told.
fn boot_id(env: &Env) -> Option<String> {
    let file = env.fs.open(Path::new(BOOT_ID_PATH), OpenMode::Read).ok()?;
    // The kernel gives such a file no length.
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
