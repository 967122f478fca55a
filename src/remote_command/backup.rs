//! `mainstem backup` and `mainstem restore`, and their file: lines of JSON, of which the last has the
//! CRC-32C of all before it.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{BufRead, BufReader, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::Args;
use mainstem_broker::backup::{Begin, Catalog, Chunk, Newest, Page, Restored, Store};
use serde::{Deserialize, Serialize};

use super::{CommandError, client::Client, options::ConnectionOptions, output};
use crate::http_api::backup::{ReadRecords, WriteRecords};

/// The format that this build writes and reads.
const FORMAT: u32 = 1;
/// The longest line, which is the most that the node accepts in a request.
const LINE_BYTES_MAX: u64 = 64 << 20;
/// How long the node has to create all topics.
const BEGIN_WAIT_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Args)]
pub(crate) struct BackupArguments {
    /// The file to write. It must not exist.
    #[arg(value_parser = crate::cli::path())]
    file: PathBuf,
    #[command(flatten)]
    options: ConnectionOptions,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// A file that `mainstem backup` has written.
    #[arg(value_parser = crate::cli::path())]
    file: PathBuf,
    /// Take over a restore of this file that was interrupted.
    #[arg(long)]
    resume: bool,
    /// Create tiered topics that `mainstem tier restore` has not restored, without tiering.
    #[arg(long)]
    without_tier: bool,
    #[command(flatten)]
    options: ConnectionOptions,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    MainstemBackup(u32),
    Records(Chunk),
    Catalog(Box<Catalog>),
    Crc32c(u32),
}

/// What a backup holds.
#[derive(Default, Serialize)]
struct Summary {
    topics: usize,
    #[serde(flatten)]
    counts: BTreeMap<Store, usize>,
}

impl Summary {
    fn add(&mut self, line: &Line) {
        match line {
            Line::Records(chunk) => *self.counts.entry(chunk.store).or_default() += chunk.count(),
            Line::Catalog(catalog) => self.topics = catalog.topics.len(),
            Line::MainstemBackup(_) => self.counts = Store::ALL.map(|store| (store, 0)).into(),
            Line::Crc32c(_) => {}
        }
    }

    fn show(&self, options: &ConnectionOptions, verb: &str) -> Result<ExitCode, CommandError> {
        let [users, offsets, sessions, retained] =
            Store::ALL.map(|store| self.counts.get(&store).copied().unwrap_or(0));
        output::show(options, self, |summary| {
            vec![format!(
                "{verb} topics={} users={users} offsets={offsets} sessions={sessions} \
                 retained={retained}",
                summary.topics
            )]
        })
    }
}

impl BackupArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        let client = Client::for_secrets(&self.options)?;
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&self.file);
        let file = file.map_err(|error| CommandError::file(&self.file, error))?;
        let written = self.write(&client, file).inspect_err(|_| {
            // A restore would reject what is left anyway.
            let _ = fs::remove_file(&self.file);
        });
        written?.show(&self.options, "backed up")
    }

    fn write(&self, client: &Client, mut file: File) -> Result<Summary, CommandError> {
        let failed = |error| CommandError::file(&self.file, error);
        let (mut summary, mut crc) = (Summary::default(), 0);
        let mut write = |line: Option<Line>| -> Result<(), CommandError> {
            let line = line.unwrap_or(Line::Crc32c(crc));
            summary.add(&line);
            let bytes = [serde_json::to_vec(&line)?, b"\n".to_vec()].concat();
            crc = crc32c::crc32c_append(crc, &bytes);
            file.write_all(&bytes).map_err(failed)
        };
        write(Some(Line::MainstemBackup(FORMAT)))?;
        for store in Store::ALL {
            let (mut partition, mut partitions) = (0, 1);
            while partition < partitions {
                let (mut newest, mut next) = (Newest::default(), Some(0));
                while let Some(from) = next {
                    let read = ReadRecords {
                        store,
                        partition,
                        from,
                    };
                    let page: Page = client.post("/backup/records", &read)?;
                    (partitions, next) = (page.partitions, page.next);
                    newest.add(page);
                }
                for chunk in newest.into_chunks(store, partition) {
                    write(Some(Line::Records(chunk)))?;
                }
                partition += 1;
            }
        }
        write(Some(Line::Catalog(client.post("/backup/catalog", &())?)))?;
        write(None)?;
        file.sync_all().map_err(failed)?;
        Ok(summary)
    }
}

/// Gives each line to `each`, and fails unless the file is whole.
fn read(
    path: &Path,
    mut each: impl FnMut(Line) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let failed = |error| CommandError::file(path, error);
    let damaged = || {
        let reason = "not a backup, or damaged or cut short; use another backup";
        CommandError::file(path, reason)
    };
    let (mut file, mut crc) = (BufReader::new(File::open(path).map_err(failed)?), None);
    loop {
        let mut bytes = Vec::new();
        let mut limited = file.by_ref().take(LINE_BYTES_MAX);
        limited.read_until(b'\n', &mut bytes).map_err(failed)?;
        let line = serde_json::from_slice(&bytes).map_err(|_| damaged())?;
        match (&line, crc) {
            (Line::MainstemBackup(FORMAT), None)
            | (Line::Records(_) | Line::Catalog(_), Some(_)) => {}
            (Line::MainstemBackup(other), None) => {
                let reason = format!("backup format {other} needs a later release of Mainstem");
                return Err(CommandError::file(path, reason));
            }
            (Line::Crc32c(stored), Some(crc)) if *stored == crc => return Ok(()),
            _ => return Err(damaged()),
        }
        crc = Some(crc32c::crc32c_append(crc.unwrap_or(0), &bytes));
        each(line)?;
    }
}

impl RestoreArguments {
    pub(crate) fn run(&self) -> Result<ExitCode, CommandError> {
        let (mut summary, mut catalog) = (Summary::default(), None);
        read(&self.file, |line| {
            summary.add(&line);
            if let Line::Catalog(found) = line {
                catalog = Some(*found);
            }
            Ok(())
        })?;
        let begin = Begin {
            catalog: catalog.ok_or_else(|| CommandError::file(&self.file, "it has no catalog"))?,
            resume: self.resume,
            without_tier: self.without_tier,
        };
        let client = Client::for_secrets(&self.options)?.waiting(BEGIN_WAIT_MAX);
        let Restored { run, warnings } = client.post("/restore/catalog", &begin)?;
        for warning in &warnings {
            output::warn(warning);
        }
        let write = |chunk| client.post::<()>("/restore/records", &WriteRecords { run, chunk });
        let written = read(&self.file, |line| match line {
            Line::Records(chunk) => write(Some(chunk)),
            _ => Ok(()),
        });
        written.and_then(|()| write(None)).map_err(|error| {
            CommandError::rejected(format!("{error}; repeat the restore with --resume"))
        })?;
        output::warn(
            "the backup cannot tell which offsets were used after it: if another cluster was \
             restored from it and then recovered uncleanly, reset consumers that keep their own offsets",
        );
        summary.show(&self.options, "restored")
    }
}
