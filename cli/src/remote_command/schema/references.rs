//! Finds the files that JSON Schema's `$ref` and Avro's names refer to. Nothing is fetched, and only
//! a file that is a schema is uploaded.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use mainstem_payload::{
    FILES_MAX, Format, MissingReference, SOURCE_BYTES_MAX, Schema, Source, SourceFile,
};
use mainstem_process::escape;

use super::source::read;
use crate::remote_command::CommandError;

/// The most entries of one directory, with its subdirectories, that are looked at.
const ENTRIES_MAX: usize = 100_000;
/// The most bytes that are read in one directory, with its subdirectories.
const SEARCHED_BYTES_MAX: u64 = 256 << 20;
/// The extensions of the files in which an `$id` or an Avro type is looked for.
const EXTENSIONS: [&str; 3] = ["json", "schema", "avsc"];

/// The files of a directory by each `$id` or Avro type that they define.
type Definitions = BTreeMap<String, Vec<PathBuf>>;

struct Directory<'a> {
    path: &'a Path,
    is_recursive: bool,
    /// `None` until a reference needs the definitions.
    definitions: Option<Definitions>,
}

fn parent(file: &Path) -> &Path {
    let parent = file.parent().filter(|path| !path.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

impl Directory<'_> {
    /// Reads the definitions. Hidden entries, links to directories and unreadable files are skipped.
    fn search(&self, format: Format) -> Result<Definitions, CommandError> {
        let list =
            |path: &Path| fs::read_dir(path).map_err(|error| CommandError::file(path, error));
        let mut definitions = Definitions::new();
        let mut open = vec![list(self.path)?];
        let mut entries = 0;
        let mut bytes = 0;

        while let Some(directory) = open.last_mut() {
            let Some(Ok(entry)) = directory.next() else {
                open.pop();
                continue;
            };

            entries += 1;
            if entries > ENTRIES_MAX || bytes > SEARCHED_BYTES_MAX {
                let reason =
                    "over 100,000 files or 256 MiB to search: --include a smaller directory";
                return Err(CommandError::file(self.path, reason));
            }

            let path = entry.path();
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            if self.is_recursive && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                open.extend(list(&path).ok());
            } else if EXTENSIONS
                .contains(&path.extension().and_then(|end| end.to_str()).unwrap_or(""))
                && let Ok(about) = path.metadata()
                && about.is_file()
                && (1..=SOURCE_BYTES_MAX as u64).contains(&about.len())
            {
                bytes += about.len();
                let names = read(&path, String::new()).map(|file| file.defined_names(format));
                for name in names.unwrap_or_default() {
                    definitions.entry(name).or_default().push(path.clone());
                }
            }
        }

        Ok(definitions)
    }

    /// Returns the file that defines `name`. Of several files, one that is called like `name` wins.
    fn defining(&mut self, format: Format, name: &str) -> Result<Option<PathBuf>, CommandError> {
        if self.definitions.is_none() {
            self.definitions = Some(self.search(format)?);
        }
        let found = self.definitions.as_ref().and_then(|all| all.get(name));
        let mut paths = found.cloned().unwrap_or_default();
        let is_namesake = |path: &PathBuf| {
            let parts = [path.file_name(), path.file_stem()].into_iter().flatten();
            (parts.filter_map(|part| name.strip_suffix(part.to_str()?)))
                .any(|start| start.is_empty() || start.ends_with(['/', '.']))
        };
        if paths.iter().any(is_namesake) {
            paths.retain(is_namesake);
        }
        paths.sort();
        for pair in paths.windows(2) {
            if read(&pair[0], String::new())? != read(&pair[1], String::new())? {
                let reason = format!("{} also defines {name}, differently", pair[1].display());
                return Err(CommandError::file(&pair[0], reason));
            }
        }
        Ok(paths.pop())
    }
}

/// Finds and reads the file that `missing` names: by its path, or else by what it defines.
fn find(
    missing: &MissingReference,
    format: Format,
    referrer: &Path,
    directories: &mut [Directory<'_>],
) -> Result<Option<(PathBuf, SourceFile)>, CommandError> {
    let mut found = [parent(referrer)]
        .into_iter()
        .chain(directories.iter().map(|directory| directory.path))
        .filter_map(|base| Some(base.join(missing.path.as_ref()?)))
        .find(|path| path.is_file());
    for name in &missing.names {
        for directory in &mut *directories {
            if found.is_none() {
                found = directory.defining(format, name)?;
            }
        }
    }
    let Some(path) = found else { return Ok(None) };

    let [name, _] = &missing.names;
    if format == Format::Avro {
        // The name becomes a registry's subject, which the types of other namespaces must not share.
        return read(&path, format!("{name}.avsc")).map(|file| Some((path, file)));
    }

    let file = read(&path, name.clone())?;
    if !missing.leads_to_schema(&file) {
        let reason = "a $ref names this file, but it is not valid JSON, or not a JSON schema";
        return Err(CommandError::file(&path, reason));
    }
    Ok(Some((path, file)))
}

/// Makes the names that are absolute paths relative to the innermost directory that has them all.
fn make_relative(files: &mut [SourceFile], mut directory: &Path) {
    for file in files.iter().filter(|file| file.name.starts_with('/')) {
        let has_file = |outer: &&Path| Path::new(&file.name).starts_with(outer);
        directory = directory.ancestors().find(has_file).unwrap_or(directory);
    }
    for file in files {
        if let Ok(relative) = Path::new(&file.name).strip_prefix(directory) {
            file.name = relative.to_string_lossy().into_owned();
        }
    }
}

/// Adds the files that `source` needs. Its only file so far was read from `root`.
pub(super) fn add_references(
    source: &mut Source,
    root: &Path,
    includes: &[PathBuf],
) -> Result<(), CommandError> {
    let included = includes.iter().map(|path| (path.as_path(), true));
    let all = included.chain([(parent(root), false)]);
    let mut directories = Vec::from_iter(all.map(|(path, is_recursive)| Directory {
        path,
        is_recursive,
        definitions: None,
    }));
    // Under an absolute name, `../a.json` and `a.json` resolve to different names.
    let home = fs::canonicalize(parent(root)).map_err(|error| CommandError::file(root, error))?;
    let home = PathBuf::from(home.to_string_lossy().as_ref());
    source.files[0].name = home.join(&source.files[0].name).display().to_string();

    let mut paths = vec![root.to_owned()];
    let mut advice = None;
    while paths.len() <= FILES_MAX
        && let Some(missing) = source.missing_reference()
    {
        let referrer = &paths[missing.referrer];
        let Some((path, file)) = find(&missing, source.format, referrer, &mut directories)? else {
            if source.drop_file_scheme() {
                continue;
            }
            let [_, name] = &missing.names;
            advice = Some(format!("; if a file defines {name}, use --include"));
            break;
        };
        paths.push(path);
        source.files.push(file);
    }

    make_relative(&mut source.files, &home);
    // A file that only resembles a schema must not leave this machine.
    if paths.len() > 1 || advice.is_some() {
        let advice = advice.unwrap_or_default();
        Schema::compile(source)
            .map_err(|error| CommandError::rejected(format!("{error}{advice}")))?;
    }
    for path in &paths[1..] {
        eprintln!(
            "mainstem: also uploading {}",
            escape::line(&path.to_string_lossy())
        );
    }
    Ok(())
}
