//! `mainstem backup` and `mainstem restore`, including the reading and writing of backup files.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{BufRead, BufReader, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Subcommand};
use mainstem_admin_api::backup::{ReadRecords, WriteRecords};
use mainstem_admin_backup::{
    Begin, Catalog, LINE_BYTES_MAX, Line, Lines, Newest, Page, PresenceEntries, Restored, Store,
    UserIds,
};
use mainstem_admin_types::backup::{RestoreFrom, StartBackup};
use mainstem_process::escape;
use serde::Serialize;
use strsim::levenshtein;
use uuid::Uuid;

use super::{
    CommandError,
    backup_store::{StoreAction, run_job, show_status, store_url},
    client::Client,
    options::ConnectionOptions,
    output,
};

/// The maximum number of users that a warning names.
const NAMED_USERS_MAX: usize = 20;
/// The timeout for the request in which the node creates all topics.
const BEGIN_WAIT_MAX: Duration = Duration::from_secs(3600);
/// The exit code of a backup to a file, unless the user has confirmed that it needs no records.
const LACKS_RECORDS: u8 = 3;
/// The warning that explains [`LACKS_RECORDS`], and that every restore from a file prints.
const NO_RECORDS_WARNING: &str =
    "a backup file holds no records of topics; `mainstem backup --to DIRECTORY` includes them";
const PARTIAL_BACKUP_ADVICE: &str = "the backup holds all but these records; keep an older backup that \
    has them; backups are complete again once the corrupt records are repaired, or those of an ordinary \
    topic are given up with `mainstem topic trim`";
const PARTIAL_RESTORE_ADVICE: &str = "the cluster is restored without these records, and consumers pass \
    over them; an older backup may have them, which `mainstem backup verify` shows";
/// The warning printed at the end of every restore.
const OFFSETS_WARNING: &str = "take a new backup now, so that a later restore knows the offsets of this \
    cluster; if this backup has been restored before, offsets may be used twice, so reset the \
    consumers that keep their own offsets";

/// Words that people try as subcommands, each with the subcommand that does the job.
const SYNONYMS: [(&str, &str); 8] = [
    ("ls", "list"),
    ("check", "verify"),
    ("validate", "verify"),
    ("describe", "status"),
    ("get", "status"),
    ("info", "status"),
    ("show", "status"),
    ("stat", "status"),
];

#[derive(Debug, Args)]
pub(crate) struct BackupArguments {
    /// The file to write. It must not exist. A file holds no records, so the command exits with 3
    /// unless --without-records is given.
    #[arg(value_parser = mainstem_process::settings::path())]
    file: Option<PathBuf>,
    /// With FILE, confirm that the backup needs no records of topics.
    #[arg(long, requires = "file", conflicts_with = "to")]
    without_records: bool,
    /// The store that the node writes to: a directory on that node, as a path or as file:///DIRECTORY, or
    /// s3://BUCKET[/PREFIX].
    #[arg(long, value_name = "URL", value_parser = store_url, conflicts_with = "file")]
    to: Option<String>,
    /// With --to, store only the records of these topics, separated by commas [default: all].
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        conflicts_with = "file"
    )]
    topics: Vec<String>,
    /// With --to, become the writer of this cluster's backups although a machine with the same cluster id has
    /// written there since, as after this one was put back from a snapshot.
    #[arg(long, requires = "to")]
    take_over: bool,
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    options: ConnectionOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    #[command(flatten)]
    Store(StoreAction),
    /// Say whether the newest backup at mainstem.backup.url is good, and show the newest backup or restore job.
    ///
    /// Exit codes: 0 for a good backup, 1 for a failed, overdue or missing one, 2 for a usage error, 3 for one that lacks records.
    Status,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// A file that `mainstem backup` has written.
    #[arg(value_parser = mainstem_process::settings::path(), required_unless_present = "from")]
    file: Option<PathBuf>,
    /// The store that the node reads from: a directory on that node, as a path or as file:///DIRECTORY, or
    /// s3://BUCKET[/PREFIX].
    #[arg(long, value_name = "URL", value_parser = store_url, conflicts_with = "file")]
    from: Option<String>,
    /// With --from, the id of the backup [default: the newest].
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    backup: Option<Uuid>,
    /// With --from, create these topics without their records, separated by commas.
    #[arg(
        long,
        value_name = "NAMES",
        value_delimiter = ',',
        conflicts_with = "file"
    )]
    skip_topics: Vec<String>,
    /// With --from, leave out the records in damaged objects, and restore the rest.
    #[arg(long, conflicts_with = "file")]
    skip_damaged: bool,
    /// Take over a restore of this backup that was interrupted.
    #[arg(long)]
    resume: bool,
    /// Create tiered topics that `mainstem tier restore` has not restored, without tiering.
    #[arg(long)]
    without_tier: bool,
    #[command(flatten)]
    gap: super::offset_gap::GapOption,
    #[command(flatten)]
    options: ConnectionOptions,
}

/// The number of topics in a backup, and the number of records per store.
#[derive(Default, Serialize)]
struct Summary {
    topics: usize,
    #[serde(flatten)]
    counts: BTreeMap<Store, usize>,
    #[serde(skip)]
    presence: PresenceEntries,
}

impl Summary {
    fn add(&mut self, line: &Line) {
        match line {
            Line::Records(chunk) => {
                *self.counts.entry(chunk.store).or_default() += chunk.count();
                self.presence.add(chunk);
            }
            Line::Catalog(catalog) => {
                self.topics = catalog.topics.len();
                let presence = std::mem::take(&mut self.presence).count(catalog);
                *self.counts.entry(Store::Retained).or_default() -= presence;
            }
            Line::MainstemBackup(_) => self.counts = Store::ALL.map(|store| (store, 0)).into(),
            Line::Crc32c(_) => {}
        }
    }

    fn show(&self, options: &ConnectionOptions, verb: &str) -> Result<ExitCode, CommandError> {
        let [users, offsets, sessions, retained] =
            Store::ALL.map(|store| self.counts.get(&store).copied().unwrap_or(0));
        let optional_stores = [
            (Store::Delayed, "delayed"),
            (Store::Shares, "shares"),
            (Store::SetAside, "set_aside"),
        ];
        let optional = optional_stores
            .map(|(store, name)| {
                let count = self.counts.get(&store);
                count.map_or_else(String::new, |count| format!(" {name}={count}"))
            })
            .concat();
        output::show(options, self, |summary| {
            vec![format!(
                "{verb} topics={} users={users} offsets={offsets} sessions={sessions} \
                 retained={retained}{optional}",
                summary.topics
            )]
        })
    }
}

impl BackupArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        match (&self.action, &self.file, &self.to) {
            (Some(action), None, None) if self.topics.is_empty() => match action {
                Action::Store(action) => action.run(&self.options),
                Action::Status => show_status(&self.options),
            },
            (None, Some(path), None) => self.write_file(path),
            (None, None, Some(to)) => {
                let body = StartBackup {
                    to: to.clone(),
                    topics: self.topics.iter().cloned().collect(),
                    take_over: self.take_over,
                };
                run_job(
                    &self.options,
                    "/api/v1/backup/start",
                    &body,
                    "backed up",
                    PARTIAL_BACKUP_ADVICE,
                )
            }
            _ => Err(CommandError::Usage(
                "give one of --to DIRECTORY (a backup with records), FILE --without-records, \
                 `list`, `status` and `verify`"
                    .to_owned(),
            )),
        }
    }

    fn write_file(&self, path: &Path) -> Result<ExitCode, CommandError> {
        check_is_file(path, "--to")?;
        check_is_no_subcommand(path)?;

        let client = Client::for_backups(&self.options)?;
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(|error| CommandError::file(path, error))?;
        let written = Self::write(&client, path, file).inspect_err(|_| {
            // Cleanup errors are ignored, because a restore would reject an incomplete file anyway.
            let _ = fs::remove_file(path);
        });

        let code = written?.show(&self.options, "backed up")?;
        if self.without_records {
            return Ok(code);
        }

        output::warn(&format!(
            "{NO_RECORDS_WARNING}; if you need none, add --without-records"
        ));
        Ok(ExitCode::from(LACKS_RECORDS))
    }

    fn write(client: &Client, path: &Path, mut file: File) -> Result<Summary, CommandError> {
        let failed = |error| CommandError::file(path, error);
        let mut summary = Summary::default();
        let mut lines = Lines::default();
        let mut write = |line: Option<Line>| -> Result<(), CommandError> {
            let line = line.unwrap_or_else(|| lines.checksum());
            summary.add(&line);
            file.write_all(&lines.encode(&line)?).map_err(failed)
        };
        write(Some(Line::FIRST))?;

        let mut copy = |store: Store| -> Result<(), CommandError> {
            let mut partition = 0;
            let mut partitions = 1;
            while partition < partitions {
                let mut newest = Newest::default();
                let mut next = Some(0);
                while let Some(from) = next {
                    let read = ReadRecords {
                        store,
                        partition,
                        from,
                    };
                    let page: Page = client.post("/api/v1/backup/records", &read)?;
                    (partitions, next) = (page.partitions, page.next);
                    newest.add(page);
                }

                for chunk in newest.into_chunks(store, partition) {
                    write(Some(Line::Records(chunk)))?;
                }
                partition += 1;
            }
            Ok(())
        };
        Store::ALL.into_iter().try_for_each(&mut copy)?;

        let mut catalog: Box<Catalog> = client.post("/api/v1/backup/catalog", &())?;
        // The share store exists only once it is used. The catalog is fetched again after the copy,
        // because the store's offsets must not exceed the catalog's end offsets.
        if catalog.has(Store::Shares) {
            copy(Store::Shares)?;
            catalog = client.post("/api/v1/backup/catalog", &())?;
        }

        // The same holds for these two stores. The records depend on no offsets, and may
        // therefore be newer than the catalog.
        for store in [Store::Delayed, Store::SetAside] {
            if catalog.has(store) {
                copy(store)?;
            }
        }

        write(Some(Line::Catalog(catalog)))?;
        write(None)?;
        file.sync_all().map_err(failed)?;
        Ok(summary)
    }
}

/// Fails if `path` is the URL of a store, which must be passed with `flag`.
fn check_is_file(path: &Path, flag: &str) -> Result<(), CommandError> {
    let text = path.to_string_lossy();
    if text.starts_with("file://") || text.starts_with("s3://") {
        let reason = format!("FILE is a URL; give a store with {flag} URL");
        return Err(CommandError::Usage(reason));
    }
    Ok(())
}

/// Fails if `path` looks like a mistyped subcommand, so that a typing mistake does not create a
/// file of credentials.
fn check_is_no_subcommand(path: &Path) -> Result<(), CommandError> {
    let name = path.to_string_lossy();
    let is_near = |word: &&str| {
        let is_scrambled = sorted_letters(&name) == sorted_letters(word);
        let is_synonym = SYNONYMS
            .into_iter()
            .any(|(typed, meant)| typed == name && meant == *word);
        levenshtein(&name, word) <= 1 || is_scrambled || is_synonym
    };
    match ["list", "status", "verify"].into_iter().find(is_near) {
        Some(word) if !name.contains('/') => Err(CommandError::Usage(format!(
            "did you mean `mainstem backup {word}`? For a file of that name, write {}",
            escape::value(&format!("./{name}"))
        ))),
        _ => Ok(()),
    }
}

fn sorted_letters(word: &str) -> Vec<char> {
    let mut letters: Vec<char> = word.chars().collect();
    letters.sort_unstable();
    letters
}

/// Passes each line of a backup file to `each`. Fails if the file is incomplete or corrupt.
fn read(
    path: &Path,
    mut each: impl FnMut(Line) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let failed = |error| CommandError::file(path, error);
    let mut file = BufReader::new(File::open(path).map_err(failed)?);
    let mut lines = Lines::default();
    loop {
        let mut bytes = Vec::new();
        let mut limited = file.by_ref().take(LINE_BYTES_MAX);
        limited.read_until(b'\n', &mut bytes).map_err(failed)?;
        match lines
            .decode(&bytes)
            .map_err(|reason| CommandError::file(path, reason))?
        {
            Some(line) => each(line)?,
            None => return Ok(()),
        }
    }
}

fn warn_of_uncertain(users: &[String]) {
    if users.is_empty() {
        return;
    }
    output::warn(&format!(
        "this backup cannot tell {} (such as {}) from removed users of the same name, whose retained \
         messages it restores as theirs; if you have removed a user and added it again, check its \
         messages with `mainstem mqtt retained` before clients connect",
        output::counted(users.len(), "user"),
        output::list(&users[..users.len().min(NAMED_USERS_MAX)]),
    ));
}

impl RestoreArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        let Some(path) = &self.file else {
            let body = RestoreFrom {
                from: self.from.clone().unwrap_or_default(),
                backup: self.backup,
                resume: self.resume,
                without_tier: self.without_tier,
                offset_gap: self.gap.offset_gap,
                skip_topics: self.skip_topics.iter().cloned().collect(),
                skip_damaged: self.skip_damaged,
            };
            let code = run_job(
                &self.options,
                "/api/v1/restore/start",
                &body,
                "restored",
                PARTIAL_RESTORE_ADVICE,
            )?;
            self.gap.explain();
            output::warn(OFFSETS_WARNING);
            return Ok(code);
        };

        check_is_file(path, "--from")?;
        let mut summary = Summary::default();
        let mut catalog = None;
        let mut user_ids = UserIds::default();
        read(path, |line| {
            summary.add(&line);
            match line {
                Line::Catalog(found) => catalog = Some(*found),
                Line::Records(chunk) => user_ids.add(&chunk),
                Line::MainstemBackup(_) | Line::Crc32c(_) => {}
            }
            Ok(())
        })?;

        let mut begin = Begin {
            catalog: catalog.ok_or_else(|| CommandError::file(path, "it has no catalog"))?,
            resume: self.resume,
            without_tier: self.without_tier,
            offset_gap: self.gap.offset_gap,
        };
        if begin.offset_gap.is_some() {
            read(path, |line| {
                if let Line::Records(chunk) = line {
                    begin.catalog.cover_commits(&chunk);
                }
                Ok(())
            })?;
        }

        let client = Client::for_backups(&self.options)?.waiting(BEGIN_WAIT_MAX);
        let Restored { run, warnings } = client.post("/api/v1/restore/catalog", &begin)?;
        for warning in &warnings {
            output::warn(warning);
        }
        warn_of_uncertain(&user_ids.uncertain());

        let write =
            |chunk| client.post::<()>("/api/v1/restore/records", &WriteRecords { run, chunk });
        let written = read(path, |line| match line {
            Line::Records(chunk) => write(Some(user_ids.mark_removed(chunk))),
            _ => Ok(()),
        });
        written.and_then(|()| write(None)).map_err(|error| {
            CommandError::rejected(format!("{error}; repeat the restore with --resume"))
        })?;

        output::warn(NO_RECORDS_WARNING);
        self.gap.explain();
        output::warn(OFFSETS_WARNING);
        summary.show(&self.options, "restored")
    }
}
