//! Finds the header and the rows in a CSV of users, as spreadsheets save it. The module does no I/O.
//!
//! The header decides the separator and the meaning of each column. A file without a header is
//! rejected, because a guess could take a role or a site for a password.

use std::io::Read;

use csv::StringRecord;

use super::{BadRow, cells, warnings::naming};

const SEPARATORS: [u8; 4] = *b",;\t|";
/// The number of rows among which the header must be.
const HEADER_ROWS_MAX: usize = 50;
/// The maximum number of cells of the header, which is a spreadsheet's number of columns.
const HEADER_CELLS_MAX: usize = 16_384;
/// The maximum length of a cell that is compared with the known headings.
const HEADING_BYTES_MAX: usize = 256;
/// The maximum length of a row with all its lines, which fits the longest password and the most roles.
const ROW_BYTES_MAX: usize = 256 << 10;

const USER_HEADINGS: &[&str] = &["user", "username", "userid", "login"];
/// The headings of the name in a file that has none of [`USER_HEADINGS`].
const NAME_HEADINGS: &[&str] = &["name", "device", "deviceid", "devicename", "clientid"];
const PASSWORD_HEADINGS: &[&str] = &["password", "passwords", "passwd", "pass", "pwd"];
const ROLE_HEADINGS: &[&str] = &["role", "roles"];

/// The cells of one user. Never `Debug`.
pub(super) struct Row {
    pub(super) name: String,
    pub(super) password: Option<String>,
    pub(super) roles: Vec<String>,
}

pub(super) struct Sheet {
    /// The file with LF as its line ending, and an empty line at the end.
    text: String,
    header: Header,
}

/// A row that has a heading for the name, with the indexes of the columns of each meaning.
struct Header {
    line: usize,
    separator: u8,
    cells: StringRecord,
    names: Vec<usize>,
    passwords: Vec<usize>,
    roles: Vec<usize>,
}

/// Returns the rows that are not empty, each with the line on which the row begins. A row that is
/// too long is not read to its end, and is the last item.
fn try_records(
    text: &str,
    separator: u8,
) -> impl Iterator<Item = Result<(usize, StringRecord), BadRow>> {
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(separator)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes().take(0));

    let mut is_cut = false;
    let rows = std::iter::from_fn(move || {
        let position = reader.position().clone();
        // The position precedes any blank lines before the row.
        let rest = text.bytes().skip(position.byte() as usize);
        let blank_lines = rest.take_while(|byte| *byte == b'\n').count();
        let line = position.line() as usize + blank_lines;
        let bytes_max = (blank_lines + ROW_BYTES_MAX + "\n".len()) as u64;
        reader.get_mut().set_limit(bytes_max + 1);

        let mut row = StringRecord::new();
        // A flexible reader of text in memory fails only if the limit cuts a character.
        if is_cut || matches!(reader.read_record(&mut row), Ok(false)) {
            return None;
        }

        is_cut = reader.position().byte() - position.byte() > bytes_max;
        if is_cut {
            let error =
                format!("the row is longer than {ROW_BYTES_MAX} bytes, or a quote is not closed");
            return Some(Err(BadRow { line, error }));
        }
        Some(Ok((line, row)))
    });

    rows.filter(|row| !matches!(row, Ok((_, row)) if width(row) == 0))
}

/// Returns the rows of [`try_records`] before the first one that is too long.
fn records(text: &str, separator: u8) -> impl Iterator<Item = (usize, StringRecord)> {
    try_records(text, separator).map_while(Result::ok)
}

/// Counts a row's cells up to the last one that is not empty.
fn width(row: &StringRecord) -> usize {
    row.len()
        - row
            .iter()
            .rev()
            .take_while(|cell| cell.trim().is_empty())
            .count()
}

/// Reduces `User name` and `USER_NAME` to `username`.
fn heading(cell: &str) -> String {
    cell.replace(|character: char| !character.is_alphanumeric(), "")
        .to_lowercase()
}

// === impl Sheet ===

impl Sheet {
    pub(super) fn open(text: &str) -> Result<Self, BadRow> {
        let bad_row = |line, error: &str| BadRow {
            line,
            error: error.to_owned(),
        };

        let text = text.replace("\r\n", "\n").replace('\r', "\n") + "\n\n";
        if let Some(index) = text.lines().position(|line| line.len() > ROW_BYTES_MAX) {
            let error = format!("the line is longer than {ROW_BYTES_MAX} bytes");
            return Err(bad_row(index + 1, &error));
        }

        let expected =
            "expected a header such as name,password,roles, of which only name is required";
        let header = Header::find(&text).ok_or_else(|| {
            let first = try_records(&text, SEPARATORS[0]).next();
            first
                .and_then(Result::err)
                .unwrap_or_else(|| bad_row(1, expected))
        })?;
        header
            .check()
            .map_err(|error| bad_row(header.line, error))?;

        let last = try_records(&text, header.separator).last().transpose()?;
        // An open quote takes the rest of the file into its cell, with the added empty line.
        if let Some((line, row)) = last
            && row
                .iter()
                .next_back()
                .is_some_and(|cell| cell.ends_with("\n\n"))
        {
            return Err(bad_row(line, "a quote is not closed"));
        }

        Ok(Self { text, header })
    }

    /// Returns each row below the header, with its line.
    pub(super) fn rows(&self) -> impl Iterator<Item = (usize, Result<Row, String>)> {
        records(&self.text, self.header.separator)
            .filter(|(line, _)| *line > self.header.line)
            .map(|(line, row)| (line, self.header.read(&row)))
    }

    /// Names the parts of the file that are not imported.
    pub(super) fn warnings(&self) -> Vec<String> {
        let header = &self.header;
        let used = header.columns().map(Vec::as_slice).concat();
        let ignored = header
            .cells
            .iter()
            .take(width(&header.cells))
            .enumerate()
            .filter(|(index, _)| !used.contains(index));
        let mut warnings = Vec::from_iter(naming(
            "these columns are ignored",
            ignored.map(|(_, cell)| cell),
        ));

        let first = records(&self.text, header.separator).next();
        if first.is_some_and(|(line, _)| line < header.line) {
            warnings.push(format!(
                "the text above the header on line {} is ignored",
                header.line
            ));
        }
        warnings
    }
}

// === impl Header ===

impl Header {
    /// Returns the first of the rows with the most known headings, because a title may have one too.
    fn find(text: &str) -> Option<Self> {
        let candidates = SEPARATORS.into_iter().flat_map(|separator| {
            let rows = records(text, separator).take(HEADER_ROWS_MAX);
            rows.filter_map(move |(line, cells)| Self::of(line, separator, cells))
        });
        candidates.min_by_key(|header| {
            let missing = header
                .columns()
                .into_iter()
                .filter(|found| found.is_empty());
            (
                missing.count(),
                header.line,
                std::cmp::Reverse(header.cells.len()),
            )
        })
    }

    fn of(line: usize, separator: u8, cells: StringRecord) -> Option<Self> {
        if cells.len() > HEADER_CELLS_MAX {
            return None;
        }

        let is_short = |cell: &str| (1..=HEADING_BYTES_MAX).contains(&cell.len());
        let headings = Vec::from_iter(
            cells
                .iter()
                .map(|cell| is_short(cell).then(|| heading(cell))),
        );
        let find = |known: &[&str]| -> Vec<usize> {
            let is_known = |index: &usize| {
                headings[*index]
                    .as_deref()
                    .is_some_and(|text| known.contains(&text))
            };
            (0..cells.len()).filter(is_known).collect()
        };
        let mut names = [USER_HEADINGS, NAME_HEADINGS].into_iter().map(find);

        Some(Self {
            line,
            separator,
            names: names.find(|found| !found.is_empty())?,
            passwords: find(PASSWORD_HEADINGS),
            roles: find(ROLE_HEADINGS),
            cells,
        })
    }

    fn columns(&self) -> [&Vec<usize>; 3] {
        [&self.names, &self.passwords, &self.roles]
    }

    fn check(&self) -> Result<(), &'static str> {
        let has = |part: &str| self.cells.iter().any(|cell| heading(cell).contains(part));
        if self.names.len() > 1 {
            Err("several columns may hold the user's name: call only that one username")
        } else if self.passwords.len() > 1 || self.roles.len() > 1 {
            Err("the header has two columns of passwords or of roles")
        } else if has("passwordhash") {
            Err("the file has password hashes: use `mainstem user import --emqx`")
        } else if self.passwords.is_empty() && ["passw", "pasw", "secret"].into_iter().any(has) {
            Err("a column seems to hold passwords: call it password, or remove it")
        } else {
            Ok(())
        }
    }

    fn read(&self, row: &StringRecord) -> Result<Row, String> {
        // In a row of another width, a cell may have moved into the column of the password.
        let expected = width(&self.cells);
        if row.len() < expected || width(row) > expected {
            return Err(format!(
                "the header has {expected} cells, but this row has {}",
                row.len()
            ));
        }
        let cell = |columns: &[usize]| columns.first().map_or("", |index| &row[*index]);
        let is_repeated = |index: &usize| heading(&row[*index]) == heading(&self.cells[*index]);
        if self.names.iter().all(is_repeated) {
            return Err("the row repeats the header, or the file has no header".to_owned());
        }
        if row.len() == 1 && row[0].contains([';', '|']) {
            return Err("the row has a separator, but the header has one cell".to_owned());
        }
        Ok(Row {
            name: cells::name(cell(&self.names))?,
            password: cells::password(cell(&self.passwords))?,
            roles: cells::roles(cell(&self.roles))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of the rows, or the line and the text of the file's error.
    fn lines(text: &str) -> Result<Vec<usize>, (usize, String)> {
        let sheet = Sheet::open(text).map_err(|bad| (bad.line, bad.error))?;
        Ok(sheet.rows().map(|(line, _)| line).collect())
    }

    #[test]
    fn a_row_of_many_lines_has_the_limit_of_a_line() {
        let file = |bytes: usize| format!("name,note\n\na,\"{}\"\nb,\n", "\n".repeat(bytes - 4));
        assert_eq!(lines(&file(ROW_BYTES_MAX)), Ok(vec![3, ROW_BYTES_MAX]));
        let notes = "é\n".repeat(ROW_BYTES_MAX);
        for (text, expected) in [
            (file(ROW_BYTES_MAX + 1), 3),
            (format!("name,note\na,\"{notes}\"\n"), 2),
            (format!("name,note\nab,\"{notes}\"\n"), 2),
            (format!("name,note\nabc,\"{notes}\"\n"), 2),
            (format!("site,name,\"{notes}\"\n"), 1),
            (
                format!("name{}", (",".repeat(200_000) + "\"\n\"").repeat(2)),
                1,
            ),
        ] {
            let (line, error) = lines(&text).expect_err("too long");
            assert_eq!(line, expected, "{error}");
            assert!(error.starts_with("the row is longer"), "{error}");
        }
    }

    #[test]
    fn blank_lines_belong_to_no_row() {
        let blank = "\n".repeat(2 * ROW_BYTES_MAX);
        let text = format!("name\n{blank}a\n{blank}");
        assert_eq!(lines(&text), Ok(vec![blank.len() + 2]));
    }
}
