//! Scans one partition for one page of records.
//!
//! With an MQTT filter, a scan reads only the records that the index of MQTT topics selects.
//!
//! The log can only be read forward, so a backward scan reads a window of offsets that ends at the
//! scan's position. The window doubles after each read, which crosses holes and gaps in few reads,
//! and halves if a single read does not cover the window.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_core::{Core, ErrorCode, Isolation, routing::Reader};
use mainstem_log::{Chunk, LabelFilters, Read, ReadError};
use mainstem_record::{BatchError, BatchHeader, Batches, Offset, RecordView, records};
use tokio::sync::Notify;

use super::{
    SCAN_WAIT,
    cursor::Direction,
    decoder::Stored,
    tally::Tally,
    view::{SizedRecord, Viewer},
};
use crate::{Operator, ends::Bounds, registry::LOOKUP_WAIT};

/// The maximum bytes that a partition scan for the admin API reads from the log at once.
const READ_BYTES_MAX: usize = 1 << 20;
/// The decompressed bytes of records that a scan examines before releasing the node's permit for
/// inspecting payloads. The batch that exceeds the limit is finished.
const BYTES_PER_PERMIT: usize = 1 << 20;
/// The number of offsets that the first read of a backward search covers. A search is expected to
/// skip most records.
const SEARCH_WIDTH: i64 = 16_384;
/// The factor by which the bytes of a summary's topic name count against a scan's byte budget,
/// because a page holds less than the scans read.
const NAME_WEIGHT: usize = 8;
/// The maximum number of schema ids that the scan of a partition looks up for one page.
const SCHEMA_IDS_MAX: usize = 64;
/// The number of records after which a scan looks at the clock. A large schema can make even small
/// payloads slow to decode.
const RECORDS_PER_TIME_CHECK: usize = 64;

/// The time beyond its budget for which a scan searches for Sparkplug births.
const BIRTHS_WAIT: Duration = Duration::from_secs(4);
/// A failed search for births is not repeated with a smaller read than this.
const BIRTHS_READ_BYTES_MIN: usize = 4 << 10;

/// The error for a partition that currently cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScanError {
    #[error("{}", .0.text())]
    Open(ErrorCode),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("unreadable batch: {0}")]
    Batch(#[from] BatchError),
    #[error("failed to find the offset of that time")]
    OffsetOfTime,
    #[error("read timed out")]
    TimedOut,
    #[error("failed to find the Sparkplug births in time; try again, or narrow the filter")]
    Births,
    #[error("failed to get the schema with id {id}: {reason}")]
    Schema { id: u32, reason: String },
}

/// The limits on the records, bytes and time of one partition's scan for a page of records. A scan
/// always finishes the batch or record that exceeds a size limit.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    pub(super) records: usize,
    /// The bytes that the scan may still spend, counting both decompressed batches and kept
    /// records.
    pub(super) bytes: usize,
    /// The size of the kept records or summaries at which the scan ends.
    pub(super) kept_bytes_max: usize,
    /// The time after which a search or a summary that has made progress starts no further read of
    /// the partition.
    pub(super) until: Duration,
}

pub(super) struct Scan {
    pub(super) viewer: Viewer,
    pub(super) direction: Direction,
    pub(super) bounds: Bounds,
    /// The records, bytes and time that this scan of a partition may still use.
    pub(super) budget: Budget,
    /// The matching records that the scan has found, in the order of reading.
    pub(super) found: VecDeque<SizedRecord>,
    /// The size of all records that the scan has added to `found`.
    pub(super) found_bytes: usize,
    /// The counts and statistics of the matching records, used instead of `found` when the read
    /// summarises records.
    pub(super) tally: Tally,
    /// The offset at which the scan of the partition started.
    pub(super) began: Offset,
    /// The offset up to which the scan has examined all records, in its direction.
    pub(super) position: Offset,
    /// The record timestamp at the offset that the scan has reached, if known.
    pub(super) reached_ms: Option<i64>,
    /// The schema ids to look up before the scan can take the batch at its position.
    pub(super) wanted: BTreeSet<u32>,
}

/// Opens a reader and waits until the reader has every record below `end`. A replica may lag behind
/// the leader that reported `end`.
async fn open(core: &Arc<Core>, scan: &Scan, end: Offset) -> Result<Reader, ScanError> {
    loop {
        let reader = core
            .routing
            .reader_when_open(scan.viewer.id)
            .await
            .map_err(ScanError::Open)?;
        let notify = Arc::new(Notify::new());
        let _subscription = reader.subscribe(&notify);
        loop {
            if reader.ends().stable_end >= end {
                return Ok(reader);
            }
            if !reader.more(&notify).await {
                break;
            }
        }

        if core.stop.is_cancelled() {
            return Err(ScanError::Open(ErrorCode::LeaderNotAvailable));
        }
        tokio::task::yield_now().await;
    }
}

impl Scan {
    pub(super) fn is_finished(&self) -> bool {
        !self.direction.is_before(self.position, &self.bounds)
    }

    fn is_spent(&self) -> bool {
        self.budget.records == 0
            || self.budget.bytes == 0
            || self.found_bytes + self.tally.bytes >= self.budget.kept_bytes_max
    }

    /// Scans the partition for matching records, until the end of the partition or of the scan's
    /// budget.
    pub(super) async fn run(mut self, operator: &Operator) -> Result<Self, ScanError> {
        let core = operator.core();
        if self.is_finished() {
            return Ok(self);
        }

        let Bounds { start, stable, .. } = self.bounds;
        let from = self.position;
        let is_forward = self.direction == Direction::Forward;
        let reader = open(core, &self, if is_forward { stable } else { from }).await?;

        let mut bytes_max = self.budget.bytes.min(READ_BYTES_MAX);
        let is_costly = self.viewer.probe.is_costly();
        let mut width = if is_costly {
            SEARCH_WIDTH
        } else {
            i64::try_from(self.budget.records).unwrap_or(1)
        };
        let filter = self.viewer.filter.as_deref();
        let filters = LabelFilters::new([filter.unwrap_or("#")]);
        // Records that the index skips cost time but no budget, so a filtered scan is timed too.
        let is_timed = is_costly || filter.is_some();

        while !self.is_finished() && !self.is_spent() {
            if is_timed && self.position != from && core.env.now() >= self.budget.until {
                Box::pin(self.note_time_reached(&reader)).await;
                break;
            }

            let mut window = if is_forward {
                self.position..stable
            } else {
                Offset(self.position.0.saturating_sub(width)).max(start)..self.position
            };
            let read = Read {
                from: window.start,
                bytes_max,
                at_least_one_batch: true,
                end: window.end,
            };
            let reading = reader.read_matching(&filters, read, Isolation::ReadCommitted);
            let chunk = match reading.await {
                Ok(chunk) => chunk,
                // The next page begins at the failing offset, and reports the error.
                Err(_) if self.position != from => break,
                // A narrower window can still read the records between a lost range and the
                // position.
                Err(_) if !is_forward && window.start.next() < window.end => {
                    width = (window.end.0 - window.start.0) / 2;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            // A read that does not advance has found no batch in the window.
            let is_partial = window.start < chunk.next && chunk.next < window.end;
            if is_partial && !is_forward {
                let half = (window.end.0 - window.start.0) / 2;
                width = half.min(window.end.0 - chunk.next.0);
                continue;
            }
            if is_partial {
                window.end = chunk.next;
            }
            width = width.saturating_mul(2);

            if chunk.batches.is_empty() {
                self.position = if is_forward { window.end } else { window.start };
                continue;
            }

            match self.find_births(&chunk).await {
                Ok(()) => {}
                Err(_) if self.position != from => break,
                // The search for a smaller chunk may stay within its limits.
                Err(_)
                    if bytes_max > BIRTHS_READ_BYTES_MIN
                        && core.env.now() < self.budget.until + BIRTHS_WAIT =>
                {
                    bytes_max = (bytes_max.min(chunk.bytes) / 8).max(BIRTHS_READ_BYTES_MIN);
                    continue;
                }
                Err(error) => return Err(error),
            }

            let chunk = Arc::new(chunk);
            while window.start < window.end && !self.is_spent() {
                let permit = operator.0.turns.take(&self.viewer.probe).await;
                let chunk = chunk.clone();
                let rest = window.clone();
                let examining = core.clone();
                let examine = move || {
                    // The closure holds the permit, because the work continues even if the request
                    // is cancelled.
                    let _permit = permit;
                    self.examine(&chunk, &rest, &examining).map(|()| self)
                };
                let examined = core.env.blocking("read records", examine).await;
                self = examined.ok_or(ScanError::Open(ErrorCode::LeaderNotAvailable))??;

                match Box::pin(self.look_up_schemas(operator)).await {
                    Ok(()) => {}
                    // The next page begins at the batch that needs the schema.
                    Err(_) if self.position != from => return Ok(self),
                    Err(error) => return Err(error),
                }
                if is_forward {
                    window.start = self.position;
                } else {
                    window.end = self.position;
                }
            }
        }

        Ok(self)
    }

    /// Finds the births for the Sparkplug records of `chunk`. If the search is cut short, a listing
    /// shows aliases, but a read that needs fields fails.
    async fn find_births(&mut self, chunk: &Chunk) -> Result<(), ScanError> {
        let Viewer {
            id,
            topic,
            lens,
            probe,
            births,
            ..
        } = &mut self.viewer;
        if probe.uses_schemas() {
            let deadline = self.budget.until + BIRTHS_WAIT;
            *births = Arc::new(lens.sparkplug_births(topic, *id, chunk, deadline).await);
        }
        if births.is_partial() && probe.needs_fields() {
            return Err(ScanError::Births);
        }
        Ok(())
    }

    /// Looks up the wanted schemas. A listing shows a record without its schema as bytes, but a
    /// read that needs fields fails, because it would silently miss the record.
    async fn look_up_schemas(&mut self, operator: &Operator) -> Result<(), ScanError> {
        for id in std::mem::take(&mut self.wanted) {
            let lookup = if self.viewer.decoder.looked_up.len() < SCHEMA_IDS_MAX {
                operator
                    .registered_schema(self.viewer.topic.id, id, self.budget.until + LOOKUP_WAIT)
                    .await
            } else {
                Err(format!("a batch names more than {SCHEMA_IDS_MAX} ids"))
            };
            let schema = match lookup {
                Err(reason) if self.viewer.probe.needs_fields() => {
                    return Err(ScanError::Schema { id, reason });
                }
                lookup => lookup.unwrap_or(None),
            };
            self.viewer.decoder.looked_up.insert(id, schema);
        }
        Ok(())
    }

    /// Notes the id that the registry must resolve for a record. One id beyond the limit is noted,
    /// so that the lookup reports the excess.
    fn note_wanted(&mut self, record: &RecordView<'_>, is_mqtt: bool, name: &mut String) {
        let decoder = &self.viewer.decoder;
        if decoder.looked_up.len() + self.wanted.len() <= SCHEMA_IDS_MAX
            && let Some(id) =
                Stored::of(record, is_mqtt).and_then(|stored| decoder.wanted_id(stored))
            && self.viewer.covers(record, is_mqtt, name)
        {
            self.wanted.insert(id);
        }
    }

    /// Ends the work on a batch, at its record `index`, once no request waits for the result.
    fn check_time(&self, core: &Core, index: usize) -> Result<(), ScanError> {
        if index.is_multiple_of(RECORDS_PER_TIME_CHECK)
            && core.env.now() > self.budget.until + SCAN_WAIT
        {
            return Err(ScanError::TimedOut);
        }
        Ok(())
    }

    /// Records the timestamp that a filtered scan has reached ([`Scan::reached_ms`]) by reading the
    /// next batch, because the index may have skipped every batch so far.
    async fn note_time_reached(&mut self, reader: &Reader) {
        if self.viewer.filter.is_none() {
            return;
        }

        let from = match self.direction {
            Direction::Forward => self.position,
            Direction::Backward => self.position.plus(-1),
        };
        let read = Read {
            from,
            bytes_max: 1,
            at_least_one_batch: true,
            end: self.bounds.stable,
        };

        let runs = reader.read(read).await.map(|chunk| chunk.batches);
        let batches = runs.into_iter().flatten().flat_map(Batches::new);
        let mut headers = batches.map_while(Result::ok).map(|(header, _)| header);
        if let Some(header) = headers.find(|header| from < header.next_offset()) {
            self.reached_ms = Some(match self.direction {
                Direction::Forward => header.base_timestamp.0,
                Direction::Backward => header.max_timestamp.0,
            });
        }
    }

    /// Collects the matching records among the offsets `window`, up to the bytes that one permit
    /// for inspecting payloads allows. `chunk` must contain all batches of the window.
    fn examine(
        &mut self,
        chunk: &Chunk,
        window: &Range<Offset>,
        core: &Core,
    ) -> Result<(), ScanError> {
        let mut batches = chunk
            .batches
            .iter()
            .cloned()
            .flat_map(Batches::new)
            .collect::<Result<Vec<_>, _>>()?;
        batches.retain(|(header, _)| {
            header.base_offset < window.end && header.next_offset() > window.start
        });
        if self.direction == Direction::Backward {
            batches.reverse();
        }

        let permit_end = self.budget.bytes.saturating_sub(BYTES_PER_PERMIT);
        for (header, bytes) in &batches {
            if self.is_spent() || self.budget.bytes <= permit_end {
                return Ok(());
            }

            let mut cost = bytes.len();
            if !header.attributes.is_control() && !chunk.is_aborted(header) {
                match self.take(header, bytes, window, core)? {
                    Some(body_bytes) => cost = cost.max(body_bytes),
                    None => return Ok(()),
                }
            }

            self.budget.bytes = self.budget.bytes.saturating_sub(cost);
            self.reached_ms = Some(header.max_timestamp.0);
            self.position = match self.direction {
                Direction::Forward => header.next_offset().min(window.end),
                Direction::Backward => header.base_offset.max(window.start),
            };
        }

        self.position = match self.direction {
            Direction::Forward => window.end,
            Direction::Backward => window.start,
        };
        Ok(())
    }

    /// Takes the matching records of a batch. Returns the batch's decompressed size, or `None` if
    /// the budget ran out inside the batch, or if schemas must be looked up first.
    fn take(
        &mut self,
        header: &BatchHeader,
        bytes: &Bytes,
        window: &Range<Offset>,
        core: &Core,
    ) -> Result<Option<usize>, ScanError> {
        let opened = records(bytes, core.config.storage.decompressed_batch_bytes_max)?;
        let is_mqtt = header.attributes.is_mqtt();
        let mut name = String::new();

        if core.config.schema.registry_url.is_some() && self.viewer.probe.uses_schemas() {
            for (index, record) in opened.iter().enumerate() {
                self.check_time(core, index)?;
                let record = record?;
                if window.contains(&record.offset) {
                    self.note_wanted(&record, is_mqtt, &mut name);
                }
            }
            if !self.wanted.is_empty() {
                return Ok(None);
            }
        }

        let (expanded, last) = self.expansion(opened.iter().map_while(Result::ok), is_mqtt, window);
        let window = match (last, self.direction) {
            (None, _) => window.clone(),
            (Some(last), Direction::Forward) => window.start..last.next(),
            (Some(last), Direction::Backward) => last..window.end,
        };

        let mut selected = VecDeque::new();
        for (index, record) in opened.iter().enumerate() {
            self.check_time(core, index)?;
            let record = record?;
            if !window.contains(&record.offset) || !self.viewer.selects(&record, is_mqtt, &mut name)
            {
                continue;
            }

            if let Some(grouping) = &self.viewer.probe.grouping {
                let group = self
                    .tally
                    .add(&self.viewer, grouping, &record, is_mqtt, &mut name);
                if let Some(name_bytes) = group {
                    self.budget.records -= 1;
                    self.budget.bytes = self.budget.bytes.saturating_sub(NAME_WEIGHT * name_bytes);
                }
                if self.is_spent() {
                    self.position = record.offset.next();
                    return Ok(None);
                }
                continue;
            }

            match self.direction {
                Direction::Forward if selected.len() == self.budget.records => break,
                Direction::Forward => selected.push_back(record),
                Direction::Backward => selected.push_front(record),
            }
            selected.truncate(self.budget.records);
        }

        for record in &selected {
            let shown = self.viewer.show(record, is_mqtt);
            self.budget.records -= 1;
            self.budget.bytes = self.budget.bytes.saturating_sub(shown.bytes);
            self.found_bytes += shown.bytes;
            self.found.push_back(shown);

            // A page that is bounded by bytes may have more records than can be decoded in time.
            if self.viewer.probe.parts.is_some()
                && self.found.len().is_multiple_of(RECORDS_PER_TIME_CHECK)
                && core.env.now() >= self.budget.until
            {
                self.budget.records = 0;
            }
            if self.is_spent() {
                self.position = self.direction.past(record.offset);
                self.reached_ms = Some(record.timestamp.0);
                return Ok(None);
            }
        }

        let Some(last) = last else {
            return Ok(Some(opened.body_bytes() + expanded));
        };
        self.position = self.direction.past(last);
        self.reached_ms = Some(header.max_timestamp.0);
        self.budget.bytes = if core.env.now() < self.budget.until {
            self.budget.bytes.saturating_sub(expanded)
        } else {
            0
        };
        Ok(None)
    }

    /// Returns the bytes that a batch's compressed Sparkplug payloads expand to. If they exceed one
    /// permit, the count ends at the returned offset.
    fn expansion<'a>(
        &self,
        records: impl Iterator<Item = RecordView<'a>>,
        is_mqtt: bool,
        window: &Range<Offset>,
    ) -> (usize, Option<Offset>) {
        let births = &self.viewer.births;
        if births.is_empty() {
            return (0, None);
        }

        let mut name = String::new();
        let mut records = Vec::from_iter(records.filter(|record| {
            window.contains(&record.offset)
                && births.at(record.offset).is_some()
                && self.viewer.covers(record, is_mqtt, &mut name)
        }));
        if self.direction == Direction::Backward {
            records.reverse();
        }

        let mut bytes = 0;
        for record in records {
            let payload = Stored::of(&record, is_mqtt).map(Stored::bare);
            bytes += payload.map_or(0, mainstem_sparkplug::expanded_bytes);
            if bytes >= BYTES_PER_PERMIT {
                return (bytes, Some(record.offset));
            }
        }
        (bytes, None)
    }
}
