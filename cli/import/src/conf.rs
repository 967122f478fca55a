//! The lines of `mosquitto.conf` and of the included files.
//!
//! The import must not drop an option silently. Each line therefore starts as left out, and the
//! code that converts the option marks the line as carried over. The report lists the remaining
//! lines.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
};

use mainstem_mosquitto::{ConfLine, parse_conf};

use super::{Failure, at, options::why_unused, read};

/// All configuration lines, in the order in which Mosquitto reads the lines.
#[derive(Default)]
pub(super) struct Conf {
    lines: Vec<Line>,
    /// The number of `listener` lines.
    pub(super) listeners: usize,
}

pub(super) struct Line {
    file: PathBuf,
    pub(super) text: ConfLine,
    /// The number of `listener` lines up to and including this line. Mosquitto's default listener
    /// has the number 0.
    pub(super) listener: usize,
    /// The reason why the line is left out, or `None` if the line is carried over. A line starts
    /// with a reason, so the report lists every line that the import never uses.
    left_out: Cell<Option<&'static str>>,
}

// === impl Conf ===

impl Conf {
    /// Reads the main file and the included files. As in Mosquitto, only the main file can include
    /// others.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let parse = |path: &Path| parse_conf(&read(path)?).map_err(at(path));
        let mut conf = Self::default();
        for text in parse(path)? {
            if text.name != "include_dir" {
                conf.push(path, text)?;
                continue;
            }
            for file in included(Path::new(&text.value))? {
                for text in parse(&file)? {
                    conf.push(&file, text)?;
                }
            }
        }
        Ok(conf)
    }

    fn push(&mut self, file: &Path, text: ConfLine) -> Result<(), Failure> {
        self.listeners += usize::from(text.name == "listener");
        let reason = why_unused(&text.name);
        let line = Line {
            file: file.to_owned(),
            text,
            listener: self.listeners,
            left_out: Cell::new(reason),
        };
        // An unknown option is an error: ignoring a misspelt `acl_file` would open every topic.
        if reason.is_none() {
            return Err(line.bad("Mosquitto 1.6 to 2.1 has no such option: correct or remove it"));
        }
        self.lines.push(line);
        Ok(())
    }

    /// Returns the lines of the named options, without marking any line as carried over.
    pub(super) fn all(&self, names: &[&str]) -> Vec<&Line> {
        self.lines
            .iter()
            .filter(|line| names.contains(&line.text.name.as_str()))
            .collect()
    }

    /// Returns one slice for each bridge: a `connection` line and the lines up to the next bridge.
    pub(super) fn bridges(&self) -> impl Iterator<Item = &[Line]> {
        let is_start = |line: &Line| line.text.name == "connection";
        let sections = self.lines.chunk_by(move |_, next| !is_start(next));
        sections.filter(move |lines| is_start(&lines[0]))
    }

    /// Carries over and returns the last line of the named options, on whichever listener.
    pub(super) fn take(&self, names: &[&str]) -> Option<&Line> {
        last_of(&self.all(names))
    }

    /// Like [`Conf::take`], but only among the lines of one listener.
    pub(super) fn take_of(&self, listener: usize, name: &str) -> Option<&Line> {
        let mut lines = self.all(&[name]);
        lines.retain(|line| line.listener == listener);
        last_of(&lines)
    }

    /// Like [`Conf::take`], for an option that names a file of users or rights. Fails if the lines
    /// name different files, because no single file can replace the others.
    pub(super) fn take_one(&self, names: &[&str]) -> Result<Option<&Line>, Failure> {
        let lines = self.all(names);
        let is_other = |line: &&Line| line.text.value != lines[0].text.value;
        match lines.iter().copied().find(is_other) {
            Some(line) => Err(line.bad(
                "an earlier line names another file, but one set of users and ACLs applies to all \
                 listeners: name one file in both",
            )),
            None => Ok(last_of(&lines)),
        }
    }

    /// Whether login and ACL options apply only to the preceding listener.
    pub(super) fn is_per_listener(&self) -> Result<bool, Failure> {
        Ok(flag(self.all(&["per_listener_settings"]).pop())? == Some(true))
    }

    /// Returns a note for each line that is left out. The notes omit the values, which may be
    /// passwords.
    pub(super) fn left_out(&self) -> Vec<String> {
        let note = |line: &Line| Some(line.note(line.left_out.get()?));
        self.lines.iter().filter_map(note).collect()
    }
}

pub(super) fn last_of<'a>(lines: &[&'a Line]) -> Option<&'a Line> {
    let last = *lines.last()?;
    for line in lines {
        if line.text.value == last.text.value {
            line.carry_over()
        } else {
            line.leave_out("a later line of this option applies instead")
        }
    }
    Some(last)
}

/// Lists the `.conf` files of a directory in Mosquitto's order: alphabetical, with ties broken by
/// upper case first.
fn included(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        let path = entry.map_err(at(dir))?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "conf")
        {
            files.push(path);
        }
    }
    files.sort_by_cached_key(|path| (path.as_os_str().to_ascii_lowercase(), path.clone()));
    Ok(files)
}

// === impl Line ===

impl Line {
    pub(super) fn carry_over(&self) {
        self.left_out.set(None);
    }

    pub(super) fn leave_out(&self, reason: &'static str) {
        self.left_out.set(Some(reason));
    }

    pub(super) fn note(&self, text: &str) -> String {
        let file = self.file.display();
        let ConfLine { line, name, .. } = &self.text;
        format!("{file}: line {line}: {name}: {text}")
    }

    pub(super) fn bad(&self, text: &str) -> Failure {
        Failure(self.note(text))
    }

    /// Returns the first word of the value. For many options, Mosquitto ignores the rest.
    pub(super) fn word(&self) -> &str {
        self.text.words().next().unwrap_or_default()
    }

    pub(super) fn flag(&self) -> Result<bool, Failure> {
        match self.text.words().next() {
            Some("true" | "1") => Ok(true),
            Some("false" | "0") => Ok(false),
            _ => Err(self.bad("expected true or false")),
        }
    }

    pub(super) fn number<T: std::str::FromStr>(&self) -> Result<T, Failure> {
        let number = self.text.words().next().and_then(|word| word.parse().ok());
        number.ok_or_else(|| self.bad("expected a number in the option's range"))
    }

    /// Returns the value as an absolute path, so that the node can start in any working directory.
    pub(super) fn path(&self) -> Result<PathBuf, Failure> {
        std::path::absolute(&self.text.value).map_err(|_| self.bad("expected a path"))
    }
}

/// Parses a boolean option. Returns `None` if the option is absent.
pub(super) fn flag(line: Option<&Line>) -> Result<Option<bool>, Failure> {
    line.map(Line::flag).transpose()
}
