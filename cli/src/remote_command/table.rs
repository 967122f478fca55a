//! Lays out lines of `name=value` pairs as tables for a terminal. The module does no I/O.
//!
//! A command produces only one form of output, the lines for a pipe. Adjacent lines with the same
//! indentation, label and first name become one table, and all other lines are unchanged. Values
//! keep quotes and escapes, and are never truncated.

use std::collections::BTreeSet;

/// The number of blanks between two columns.
const GAP: usize = 2;
/// The widest value that widens a column. A wider value only shifts the rest of the same row.
const CELL_WIDTH_MAX: usize = 72;
/// The maximum number of leading columns that each part of a split table repeats to identify the
/// rows.
const KEY_COLUMNS_MAX: usize = 2;

/// A line of two or more pairs.
struct Row<'a> {
    indent: usize,
    /// A word before the pairs, such as `removed`.
    label: Option<&'a str>,
    pairs: Vec<(&'a str, &'a str)>,
}

struct Column<'a> {
    heading: String,
    cells: Vec<&'a str>,
    width: usize,
}

/// Lays out `lines` for a terminal that is `width` characters wide.
pub(super) fn lay_out(lines: &[String], width: usize) -> Vec<String> {
    let mut shown = Vec::new();
    let mut rows = Vec::<Row<'_>>::new();
    for line in lines {
        let row = Row::parse(line);
        let kind = row.as_ref().map(Row::kind);
        if rows.first().is_some_and(|first| Some(first.kind()) != kind) {
            shown.extend(table(&rows, width));
            shown.push(String::new());
            rows.clear();
        }
        match row {
            Some(row) => rows.push(row),
            None => shown.push(line.clone()),
        }
    }
    shown.extend(table(&rows, width));
    shown
}

/// Moves the pair called `name` to the front of a line whose pairs are in alphabetical order.
pub(super) fn leading_with(name: &str, line: &str) -> String {
    let mut words = words(line);
    words.sort_by_key(|word| pair(word).is_none_or(|(found, _)| found != name));
    words.join(" ")
}

fn table(rows: &[Row<'_>], width: usize) -> Vec<String> {
    let Some(first) = rows.first() else {
        return Vec::new();
    };
    let mut lines = Vec::new();
    let mut margin = " ".repeat(first.indent);
    if let Some(label) = first.label {
        lines.push(format!("{margin}{label}"));
        margin.push_str("  ");
    }
    let owned = columns(rows);
    let width = width.saturating_sub(margin.len());
    let columns: Vec<_> = owned.iter().collect();
    let body = match (total_width(&columns) <= width, rows.len()) {
        (true, _) => grid(&columns),
        (false, 1) => vertical(&columns),
        (false, _) => {
            let grids: Vec<_> = split(&columns, width)
                .iter()
                .map(|part| grid(part))
                .collect();
            grids.join(&String::new())
        }
    };
    let indented = |line: &String| format!("{margin}{line}").trim_end().to_owned();
    lines.extend(body.iter().map(indented));
    lines
}

/// Builds one column for each name in any row, in order of first appearance.
fn columns<'a>(rows: &[Row<'a>]) -> Vec<Column<'a>> {
    let mut seen = BTreeSet::new();
    let names = rows.iter().flat_map(|row| &row.pairs).map(|pair| pair.0);
    let names = names.filter(|name| seen.insert(*name));
    let columns = names.map(|name| {
        let cells: Vec<&'a str> = rows.iter().map(|row| row.value(name)).collect();
        let widths = cells.iter().map(|cell| display_width(cell));
        let widths = widths.filter(|width| *width <= CELL_WIDTH_MAX);
        let width = widths.fold(name.len(), usize::max);
        Column {
            heading: name.to_ascii_uppercase(),
            cells,
            width,
        }
    });
    columns.collect()
}

fn total_width(columns: &[&Column<'_>]) -> usize {
    let widths = columns.iter().map(|column| column.width + GAP);
    widths.sum::<usize>().saturating_sub(GAP)
}

/// Renders the headings and one line for each row.
fn grid(columns: &[&Column<'_>]) -> Vec<String> {
    let count = columns.first().map_or(0, |column| column.cells.len());
    let mut lines = vec![String::new(); count + 1];
    for column in columns {
        let texts = std::iter::once(column.heading.as_str()).chain(column.cells.iter().copied());
        for (line, text) in lines.iter_mut().zip(texts) {
            line.push_str(&padded(text, column.width));
        }
    }
    lines
}

/// Renders a single row vertically, with one line for each column.
fn vertical(columns: &[&Column<'_>]) -> Vec<String> {
    let widths = columns.iter().map(|column| column.heading.len());
    let width = widths.max().unwrap_or(0);
    let mut lines = Vec::new();
    for column in columns {
        let mut line = padded(&column.heading, width);
        line.extend(column.cells.iter().copied());
        lines.push(line);
    }
    lines
}

/// Divides the columns into parts that fit `width`. Each part begins with key columns that identify
/// the rows. Without key columns the parts could not be matched up, so the table stays whole.
fn split<'c, 'a>(columns: &[&'c Column<'a>], width: usize) -> Vec<Vec<&'c Column<'a>>> {
    let candidates = (1..=KEY_COLUMNS_MAX).filter_map(|count| columns.split_at_checked(count));
    let mut candidates = candidates.filter(|(keys, _)| total_width(keys) <= width / 2);
    let Some((keys, rest)) = candidates.find(|(keys, _)| tell_rows_apart(keys)) else {
        return vec![columns.to_vec()];
    };
    let mut parts = Vec::new();
    let mut part = keys.to_vec();
    for &column in rest {
        if part.len() > keys.len() && total_width(&part) + GAP + column.width > width {
            parts.push(std::mem::replace(&mut part, keys.to_vec()));
        }
        part.push(column);
    }
    parts.push(part);
    parts
}

fn tell_rows_apart(keys: &[&Column<'_>]) -> bool {
    let mut seen = BTreeSet::new();
    grid(keys).into_iter().skip(1).all(|row| seen.insert(row))
}

/// Pads `text` to `width`, and appends the column gap.
fn padded(text: &str, width: usize) -> String {
    let blanks = width.saturating_sub(display_width(text)) + GAP;
    format!("{text}{:blanks$}", "")
}

/// Returns the number of terminal cells that `text` occupies. The count is correct for accents,
/// East Asian scripts and most emoji.
fn display_width(text: &str) -> usize {
    let width = |c: char| match c {
        '\u{300}'..='\u{36f}' | '\u{fe00}'..='\u{fe0f}' => 0,
        '\u{2e80}'..='\u{a4cf}'
        | '\u{ac00}'..='\u{d7a3}'
        | '\u{ff01}'..='\u{ff60}'
        | '\u{1f300}'..='\u{1faff}'
        | '\u{20000}'..='\u{3fffd}' => 2,
        _ => 1_usize,
    };
    text.chars().map(width).sum()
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
    use mainstem_process::escape;

    fn shown(text: &str, width: usize) -> String {
        let lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lay_out(&lines, width).join("\n")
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
    fn a_narrow_terminal_loses_no_value() {
        assert_eq!(
            shown("id=a left=1 right=2", 10),
            "ID     a\nLEFT   1\nRIGHT  2"
        );
        assert_eq!(
            shown("id=a left=1 right=2\nid=b left=3 right=4", 10),
            "ID  LEFT\na   1\nb   3\n\nID  RIGHT\na   2\nb   4"
        );
        assert_eq!(
            shown("id=a left=1 right=2\nid=a left=1 right=4", 10),
            "ID  LEFT  RIGHT\na   1     2\na   1     4"
        );
    }

    #[test]
    fn a_pair_can_lead_its_line() {
        let line = leading_with("node", "a=\"x node=0\" b=2 node=1");
        assert_eq!(line, "node=1 a=\"x node=0\" b=2");
    }
}
