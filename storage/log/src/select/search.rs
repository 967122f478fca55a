//! The search of one run for the postings that filters match. Sans-I/O: the caller supplies the tables.

use super::{
    filters::{Pattern, Step},
    table::{Coverage, Table},
};

/// The steps after which [`Search::advance`] returns, so that the caller can yield or give up.
const TURN_STEPS: usize = 256;

/// A search in progress.
pub(super) struct Search<'a, P> {
    patterns: P,
    /// `None` when the search is complete.
    pattern: Option<Pattern<'a>>,
    /// The pattern matches no unvisited label below this one.
    target: Vec<u8>,
    /// Lower postings are ignored.
    from: u32,
    /// The number of postings that are taken from each label.
    per_label_max: usize,
    /// The postings found so far, unordered and possibly with repeats.
    pub(super) found: Vec<u32>,
    /// The number of seeks and comparisons so far.
    pub(super) steps: usize,
}

impl<'a, P: Iterator<Item = Pattern<'a>>> Search<'a, P> {
    pub(super) fn new(patterns: P, coverage: &Coverage, from: u32, per_label_max: usize) -> Self {
        let mut search = Self {
            patterns,
            pattern: None,
            target: Vec::new(),
            from,
            per_label_max,
            found: Vec::new(),
            steps: 0,
        };
        search.collect(&coverage.unlabelled);
        search.next_pattern();
        search
    }

    /// The label whose table [`Search::advance`] needs next, or `None` if the search is complete.
    pub(super) fn target(&self) -> Option<&[u8]> {
        self.pattern.map(|_| self.target.as_slice())
    }

    /// Searches the table that would hold the target. `following` is the first label of the next table.
    pub(super) fn advance(&mut self, table: &Table, following: Option<&[u8]>) {
        let Some(pattern) = self.pattern else {
            return;
        };

        let pause = self.steps + TURN_STEPS;
        let mut row = table.seek(&self.target);
        self.steps += 1;
        while let Some(label) = table.label(row) {
            if self.steps >= pause {
                return self.raise_target(label);
            }
            self.steps += 1;
            match pattern.step(label, &mut self.target) {
                Step::Match => {
                    self.collect(table.postings(row));
                    if pattern.is_literal() {
                        return self.next_pattern();
                    }
                    row += 1;
                }
                Step::Next => row += 1,
                Step::Seek => row = table.gallop(row + 1, &self.target),
                Step::Done => return self.next_pattern(),
            }
        }

        match following {
            Some(first) if !pattern.is_literal() => self.raise_target(first),
            Some(_) | None => self.next_pattern(),
        }
    }

    fn raise_target(&mut self, label: &[u8]) {
        if self.target.as_slice() < label {
            self.target.clear();
            self.target.extend_from_slice(label);
        }
    }

    fn next_pattern(&mut self) {
        self.pattern = self.patterns.next();
        if let Some(pattern) = self.pattern {
            pattern.first(&mut self.target);
        }
    }

    fn collect(&mut self, postings: &[u32]) {
        let later = &postings[postings.partition_point(|posting| *posting < self.from)..];
        let taken = later.len().min(self.per_label_max);
        self.found.extend_from_slice(&later[..taken]);
    }
}
