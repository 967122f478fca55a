//! Lays out lines of `name=value` pairs as tables for a terminal. The module does no I/O.
//!
//! A command produces only one form of output, the lines for a pipe. Adjacent lines with the same
//! indentation, label and first name become one table, and all other lines are unchanged.
//!
//! A table that is too wide gives way in three steps. Columns with one value for all rows move to a
//! line below the table. Then long values are cut. Last, columns are omitted from the right, and a
//! line names the omitted columns. A command therefore puts its most important pairs first.

use std::collections::BTreeSet;

use unicode_width::UnicodeWidthChar as _;

/// The number of blanks between two columns.
const GAP: usize = 2;
/// The width to which long values are cut to make room for further columns.
const CUT_WIDTH: usize = 32;
/// The narrowest remainder of a line that still shows the start of long values.
const REMAINDER_MIN: usize = 12;
const CUT_MARK: char = '…';

/// The heading and the text that a terminal gets for one pair.
pub(super) struct Cell {
    pub(super) heading: String,
    pub(super) text: String,
}

/// Converts a pair's name and value to a cell. The heading must depend only on the name.
pub(super) type ToCell = fn(&str, &str) -> Cell;

/// A line of two or more pairs.
struct Row<'a> {
    indent: usize,
    /// A word before the pairs, such as `removed`.
    label: Option<&'a str>,
    pairs: Vec<(&'a str, &'a str)>,
}

struct Column {
    heading: String,
    cells: Vec<String>,
    width: usize,
}

/// Lays out `lines` for a terminal that is `width` characters wide.
pub(super) fn lay_out(lines: &[String], width: usize, to_cell: ToCell) -> Vec<String> {
    let mut shown = Vec::new();
    let mut rows = Vec::<Row<'_>>::new();
    for line in lines {
        let row = Row::parse(line);
        let kind = row.as_ref().map(Row::kind);
        if rows.first().is_some_and(|first| Some(first.kind()) != kind) {
            shown.extend(table(&rows, width, to_cell));
            shown.push(String::new());
            rows.clear();
        }
        match row {
            Some(row) => rows.push(row),
            None => shown.push(line.clone()),
        }
    }
    shown.extend(table(&rows, width, to_cell));
    shown
}

/// Moves the pairs called `names` to the front of a line whose pairs are in alphabetical order.
pub(super) fn leading_with(names: &[&str], line: &str) -> String {
    let rank = |word: &str| {
        let (found, _) = pair(word)?;
        names.iter().position(|name| *name == found)
    };
    let mut words = words(line);
    words.sort_by_key(|word| rank(word).unwrap_or(names.len()));
    words.join(" ")
}

fn table(rows: &[Row<'_>], width: usize, to_cell: ToCell) -> Vec<String> {
    let Some(first) = rows.first() else {
        return Vec::new();
    };
    let mut lines = Vec::new();
    let mut margin = " ".repeat(first.indent);
    if let Some(label) = first.label {
        lines.push(format!("{margin}{label}"));
        margin.push_str("  ");
    }
    let columns = columns(rows, to_cell);
    let width = width.saturating_sub(margin.len());
    let body = if total_width(&columns) <= width {
        grid(&columns)
    } else if rows.len() == 1 {
        vertical(&columns)
    } else {
        fitted(columns, width)
    };
    let indented = |line: &String| format!("{margin}{line}").trim_end().to_owned();
    lines.extend(body.iter().map(indented));
    lines
}

/// Builds one column for each name in any row, in order of first appearance.
fn columns(rows: &[Row<'_>], to_cell: ToCell) -> Vec<Column> {
    let mut seen = BTreeSet::new();
    let names = rows
        .iter()
        .flat_map(|row| &row.pairs)
        .map(|pair| pair.0)
        .filter(|name| seen.insert(*name));
    let columns = names.map(|name| {
        let heading = to_cell(name, "").heading;
        let cells: Vec<String> = rows
            .iter()
            .map(|row| to_cell(name, row.value(name)).text)
            .collect();
        let width = cells
            .iter()
            .map(|cell| display_width(cell))
            .fold(heading.len(), usize::max);
        Column {
            heading,
            cells,
            width,
        }
    });
    columns.collect()
}

fn total_width(columns: &[Column]) -> usize {
    let widths = columns.iter().map(|column| column.width + GAP);
    widths.sum::<usize>().saturating_sub(GAP)
}

/// Renders the headings and one line for each row.
fn grid(columns: &[Column]) -> Vec<String> {
    let count = columns.first().map_or(0, |column| column.cells.len());
    let mut lines = vec![String::new(); count + 1];
    for column in columns {
        let texts = std::iter::once(&column.heading).chain(&column.cells);
        for (line, text) in lines.iter_mut().zip(texts) {
            line.push_str(&padded(&cut(text, column.width), column.width));
        }
    }
    lines
}

/// Renders a single row vertically, with one line for each column.
fn vertical(columns: &[Column]) -> Vec<String> {
    let widths = columns.iter().map(|column| column.heading.len());
    let width = widths.max().unwrap_or(0);
    let mut lines = Vec::new();
    for column in columns {
        let mut line = padded(&column.heading, width);
        line.extend(column.cells.iter().map(String::as_str));
        lines.push(line);
    }
    lines
}

/// Renders a table that is wider than `width`, followed by notes on what the table leaves out.
fn fitted(mut columns: Vec<Column>, width: usize) -> Vec<String> {
    let common = take_common(&mut columns, width);
    let widths = shares(&columns, width);
    let omitted = columns.split_off(widths.len());
    let mut is_complete = omitted.is_empty();
    for (column, share) in columns.iter_mut().zip(widths) {
        is_complete &= share == column.width;
        column.width = share;
    }
    let mut lines = grid(&columns);
    lines.extend(note("In every row:", &common, width));
    let omitted: Vec<_> = omitted.into_iter().map(|column| column.heading).collect();
    lines.extend(note("Not shown:", &omitted, width));
    if !is_complete {
        lines.push("Add `| cat` to see everything.".to_owned());
    }
    lines
}

/// Removes columns that have one short value for all rows, from the right and until the table fits.
/// Returns those columns as pairs.
fn take_common(columns: &mut Vec<Column>, width: usize) -> Vec<String> {
    let mut pairs = Vec::new();
    for index in (1..columns.len()).rev() {
        let column = &columns[index];
        let is_common = column.cells.iter().all(|cell| *cell == column.cells[0]);
        if is_common && column.width <= CUT_WIDTH && total_width(columns) > width {
            pairs.push(format!("{}={}", column.heading, column.cells[0]));
            columns.remove(index);
        }
    }
    pairs.reverse();
    pairs
}

/// Divides `width` among as many leading columns as possible, and returns their widths. The first
/// column identifies the rows, so that column may take half of the line.
fn shares(columns: &[Column], width: usize) -> Vec<usize> {
    let mut shares = Vec::new();
    let mut left = width + GAP;
    for column in columns {
        let cut_width = if shares.is_empty() {
            CUT_WIDTH.max(width / 2)
        } else {
            CUT_WIDTH
        };
        let wanted = column.width.min(cut_width);
        let room = left.saturating_sub(GAP);
        // A number or a time is useless when cut.
        let needed = if column.width > CUT_WIDTH {
            REMAINDER_MIN
        } else {
            wanted
        };
        if room < needed && !shares.is_empty() {
            break;
        }

        let share = wanted.min(room);
        shares.push(share);
        left = room - share;
    }

    for (share, column) in shares.iter_mut().zip(columns) {
        let extra = left.min(column.width - *share);
        *share += extra;
        left -= extra;
    }
    shares
}

/// Renders `label` and `items` in lines of at most `width`. Without items there is no line.
fn note(label: &str, items: &[String], width: usize) -> Vec<String> {
    if items.is_empty() {
        return Vec::new();
    }
    let mut lines = Vec::new();
    let mut line = label.to_owned();
    for item in items {
        if display_width(&line) + 1 + display_width(item) > width {
            lines.push(std::mem::replace(&mut line, " ".to_owned()));
        }
        line.push(' ');
        line.push_str(item);
    }
    lines.push(line);
    lines
}

/// Shortens `text` to `width`, and marks the cut.
fn cut(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }
    let mut used = character_width(CUT_MARK);
    let kept = text.chars().take_while(|character| {
        used += character_width(*character);
        used <= width
    });
    kept.chain([CUT_MARK]).collect()
}

/// Pads `text` to `width`, and appends the column gap.
fn padded(text: &str, width: usize) -> String {
    let blanks = width.saturating_sub(display_width(text)) + GAP;
    format!("{text}{:blanks$}", "")
}

fn display_width(text: &str) -> usize {
    text.chars().map(character_width).sum()
}

/// Returns the number of terminal cells that `character` occupies.
fn character_width(character: char) -> usize {
    character.width().unwrap_or(1)
}

/// Splits at the blanks outside double quotes.
fn words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut start = 0;
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' if is_quoted => is_escaped = true,
            '"' => is_quoted = !is_quoted,
            ' ' if !is_quoted => {
                words.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    words.push(&text[start..]);
    words
}

fn is_name(text: &str) -> bool {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    !text.is_empty() && text.chars().all(is_legal)
}

fn pair(word: &str) -> Option<(&str, &str)> {
    word.split_once('=').filter(|(name, _)| is_name(name))
}

// === impl Row ===

impl<'a> Row<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let text = line.trim_start_matches(' ');
        let mut words = words(text).into_iter().peekable();
        let label = words.next_if(|word| is_name(word));
        let pairs = words.map(pair).collect::<Option<Vec<_>>>()?;
        // A table has one cell per name, so a repeated name would lose a value.
        let names: BTreeSet<_> = pairs.iter().map(|(name, _)| *name).collect();
        let is_row = pairs.len() >= 2 && names.len() == pairs.len();
        is_row.then_some(Self {
            indent: line.len() - text.len(),
            label,
            pairs,
        })
    }

    /// Returns the indentation, label and first name, which all rows of one table share.
    fn kind(&self) -> (usize, Option<&'a str>, Option<&'a str>) {
        let first_name = self.pairs.first().map(|(name, _)| *name);
        (self.indent, self.label, first_name)
    }

    fn value(&self, name: &str) -> &'a str {
        let found = self.pairs.iter().find(|pair| pair.0 == name);
        found.map_or("-", |pair| pair.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_width_counts_the_cells_of_a_terminal() {
        for (text, cells) in [("e\u{301}", 1), ("温度", 4), ("ที่", 1), ("⚡", 2)] {
            assert_eq!(display_width(text), cells, "{text}");
        }
    }
    use crate::remote_command::readable;
    use mainstem_process::escape;

    fn shown(text: &str, width: usize) -> String {
        let lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lay_out(&lines, width, readable::with_unit).join("\n")
    }

    #[test]
    fn each_kind_of_line_gets_its_own_table() {
        assert_eq!(
            shown("id=a n=1\nid=温度 n=2 x=y\n  p=0 q=1\nadded a=1 b=2", 80),
            "ID    N  X\na     1  -\n温度  2  y\n\n  P  Q\n  0  1\n\nadded\n  A  B\n  1  2"
        );
    }

    #[test]
    fn other_lines_stay_as_they_are() {
        let text = "added 2 ACLs\nsecret=\n\ndenied: a=1 b=2\na=1 b=2 and more\na=1 a=2";
        assert_eq!(shown(text, 80), text);
    }

    #[test]
    fn a_value_cannot_forge_a_column() {
        for text in ["a b=c", "\" b=\"c", "a\\", "\\\" b=c", "\nb=c", ""] {
            let value = escape::value(text);
            let line = format!("id={value} n=1");
            let row = Row::parse(&line).expect("a row");
            assert_eq!(row.pairs, [("id", value.as_str()), ("n", "1")]);
        }
    }

    #[test]
    fn a_single_wide_row_is_vertical() {
        assert_eq!(
            shown("id=a left=1 right=2", 10),
            "ID     a\nLEFT   1\nRIGHT  2"
        );
    }

    #[test]
    fn a_wide_table_says_what_it_leaves_out() {
        let note = "0123456789".repeat(4);
        let text = &format!("id=a same=1 note={note} last=2\nid=b same=1 note=x last=3");
        let whole = shown(text, 50);
        assert!(whole.contains(&format!("\na   {note}  2\n")), "{whole}");
        assert!(whole.ends_with("  3\nIn every row: SAME=1"), "{whole}");
        assert_eq!(
            shown(text, 20),
            "ID  NOTE\na   012345678901234…\nb   x\nIn every row: SAME=1\nNot shown: LAST\n\
             Add `| cat` to see everything."
        );
    }

    #[test]
    fn a_pair_can_lead_its_line() {
        let line = leading_with(&["node"], "a=\"x node=0\" b=2 node=1");
        assert_eq!(line, "node=1 a=\"x node=0\" b=2");
    }
}
