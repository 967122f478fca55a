//! Decides how a reader gets through a run: by the offsets of its records, or by a plain scan.

use std::{ops::Range, sync::Arc};

use mainstem_env::charge_work;
use mainstem_record::Offset;

use super::{
    Selector,
    cache::Scope,
    dictionary::StoredRun,
    filters::LabelFilters,
    search::Search,
    source::SegmentView,
    table::{Coverage, Run},
};
use crate::error::ReadError;

/// A plain scan is cheaper if more than one record in this many matches, and more than [`FEW_HITS`]
/// do.
const DENSE_PART: usize = 16;
const FEW_HITS: usize = 32;

/// A reader that matches much of an in-memory run scans this many times the run's length before
/// building the next run.
const SCAN_FACTOR: i64 = 8;

/// The base step limit of a search. One more step is allowed for each record that a scan would
/// read.
const STEPS_MIN: usize = 512;

/// The work of one step, as bytes for [`charge_work`].
const STEP_BYTES: usize = 128;

/// The steps of a search that must not wait, besides a few for each filter.
const SKIP_STEPS_MAX: usize = 128;
const SKIP_STEPS_PER_FILTER: usize = 8;

/// The way through a range of offsets for one set of filters. Plans are cached, so that the next read
/// of a reader, also from another node, does not search again.
pub(super) struct Plan {
    filters: LabelFilters,
    pub(super) offsets: Range<Offset>,
    /// The offsets and the fingerprint of the run that was searched.
    searched: Range<Offset>,
    fingerprint: u64,
    /// The ascending offsets of the matching records. `None` if the range is to be scanned.
    pub(super) hits: Option<Vec<Offset>>,
}

/// The run to search.
#[derive(Clone, Copy)]
enum Tables<'a> {
    Memory(&'a Run),
    Stored(Scope, &'a StoredRun),
}

impl<'a> Tables<'a> {
    fn coverage(self) -> &'a Coverage {
        match self {
            Self::Memory(run) => &run.coverage,
            Self::Stored(_, run) => &run.coverage,
        }
    }
}

impl Selector {
    /// Returns the plan from `from` on, using an existing index. Returns `None` if no index covers
    /// `from`.
    pub(super) async fn plan(
        &self,
        view: &SegmentView,
        filters: &LabelFilters,
        from: Offset,
    ) -> Result<Option<Arc<Plan>>, ReadError> {
        if let Some(plan) = self.cached_plan(view, filters, from) {
            return Ok(Some(plan));
        }
        if let Some(run) = self.run_at(view, from) {
            return self.plan_run(view, filters, from, &run).await;
        }
        let Some(scope) = view.dictionary() else {
            return Ok(None);
        };
        let directory = self.directory(view, scope).await?;
        let Some(run) = self.stored_run(view, scope, &directory, from) else {
            return Ok(None);
        };
        let tables = Tables::Stored(scope, run);
        self.search(view, filters, from, tables).await
    }

    /// Returns the plan from `from` on, using a run in memory.
    pub(super) async fn plan_run(
        &self,
        view: &SegmentView,
        filters: &LabelFilters,
        from: Offset,
        run: &Run,
    ) -> Result<Option<Arc<Plan>>, ReadError> {
        self.search(view, filters, from, Tables::Memory(run)).await
    }

    fn cached_plan(
        &self,
        view: &SegmentView,
        filters: &LabelFilters,
        from: Offset,
    ) -> Option<Arc<Plan>> {
        let scope = view.scope(filters.digest());
        let plan = self.plans.get(scope, from.0)?;
        if plan.filters == *filters && self.is_current(view, &plan.searched, plan.fingerprint) {
            return Some(plan);
        }
        self.plans.remove(scope, plan.offsets.end.0);
        None
    }

    /// Searches a run and builds the plan. Returns `None` if a block of the dictionary is corrupt.
    async fn search(
        &self,
        view: &SegmentView,
        filters: &LabelFilters,
        from: Offset,
        tables: Tables<'_>,
    ) -> Result<Option<Arc<Plan>>, ReadError> {
        let coverage = tables.coverage();
        let records = coverage.records_from(from);
        let hits_max = FEW_HITS.max(records / DENSE_PART);
        let first = coverage.posting(from);

        let mut search = Search::new(filters.patterns(), coverage, first, hits_max + 1);
        while let Some(target) = search.target()
            && search.found.len() <= hits_max
            && search.steps <= STEPS_MIN + records
        {
            let steps = search.steps;
            match tables {
                Tables::Memory(run) => search.advance(&run.table, None),
                Tables::Stored(scope, run) => match run.block_for(target) {
                    Some((block, following)) => match self.block(view, scope, block).await? {
                        Some(table) => search.advance(&table, following),
                        None => return Ok(None),
                    },
                    None => search.advance(&Default::default(), None),
                },
            }

            // Work is charged in units of some kilobytes.
            let charged = |steps: usize| steps / 256 * 256 * STEP_BYTES;
            charge_work(charged(search.steps) - charged(steps)).await;
        }

        let is_dense = search.found.len() > hits_max;
        let mut end = coverage.offsets.end;
        if is_dense && matches!(tables, Tables::Memory(_)) {
            let ahead = from.plus((end.0 - from.0) * SCAN_FACTOR);
            end = end.max(ahead.min(view.offsets.end));
        }

        let hits = (!is_dense && search.target().is_none()).then(|| {
            search.found.sort_unstable();
            search.found.dedup();
            search
                .found
                .iter()
                .map(|posting| coverage.offset(*posting))
                .collect()
        });

        let plan = Arc::new(Plan {
            filters: filters.clone(),
            offsets: from..end,
            searched: coverage.offsets.clone(),
            fingerprint: coverage.fingerprint,
            hits,
        });

        if search.found.len() > FEW_HITS || search.steps > STEPS_MIN {
            let bytes = filters.size_bytes() + plan.hits.as_deref().map_or(0, size_of_val);
            let scope = view.scope(filters.digest());
            self.plans.insert(scope, from.0..end.0, plan.clone(), bytes);
        }
        Ok(Some(plan))
    }

    /// Returns the first offset from `from` on that may match, or else the end of the run that
    /// covers `from`. Returns `None` if a few steps in memory cannot decide that.
    pub(super) fn skip_run(
        &self,
        view: &SegmentView,
        filters: &LabelFilters,
        from: Offset,
    ) -> Option<Skipped> {
        if let Some(run) = self.run_at(view, from) {
            return self.first_hit(filters, from, Tables::Memory(&run));
        }
        let scope = view.dictionary()?;
        let directory = self.directories.get(scope, 0)?;
        let run = self.stored_run(view, scope, &directory, from)?;
        self.first_hit(filters, from, Tables::Stored(scope, run))
    }

    fn first_hit(
        &self,
        filters: &LabelFilters,
        from: Offset,
        tables: Tables<'_>,
    ) -> Option<Skipped> {
        let coverage = tables.coverage();
        let steps_max = SKIP_STEPS_MAX + SKIP_STEPS_PER_FILTER * filters.filters()?.len();
        let mut search = Search::new(filters.patterns(), coverage, coverage.posting(from), 1);
        while let Some(target) = search.target() {
            if search.steps > steps_max {
                return None;
            }
            match tables {
                Tables::Memory(run) => search.advance(&run.table, None),
                Tables::Stored(scope, run) => {
                    let (block, following) = run.block_for(target)?;
                    search.advance(&*self.cached_block(scope, block)?, following);
                }
            }
        }
        Some(match search.found.iter().min() {
            Some(posting) => Skipped::ToHit(coverage.offset(*posting)),
            None => Skipped::ToEnd(coverage.offsets.end),
        })
    }
}

/// The offset up to which a run has no matching record.
pub(super) enum Skipped {
    ToHit(Offset),
    ToEnd(Offset),
}
