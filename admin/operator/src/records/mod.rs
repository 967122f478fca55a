//! Reads the committed records of a Kafka topic or of an MQTT topic filter, in either direction.
//!
//! For each page, the node asks the leaders for the end offsets, scans the partitions that have
//! unread records ([`scan`]), and merges the results by timestamp. The cursor moves only past
//! records that are in the page or did not match, so following the cursor returns each record once.
//!
//! Searches ([`probe`]) and summaries ([`tally`]) are reads of the same kind. Each page does a
//! bounded amount of work, so a caller cancels a search by not requesting the next page.
//!
//! The progress of a search counts offsets, so it is too high after compaction. A live read by
//! filter gets the topics that it selects only later from their start. A partition that has no
//! leader at `latest` begins at the end that it has when it returns.

mod condition;
mod cursor;
mod decoder;
mod fields;
mod messages;
mod payload;
mod probe;
mod range;
mod scan;
mod tally;
mod text;
mod turns;
mod view;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use mainstem_admin_types::{
    common::Error,
    operator::{
        Encoding, Grouping, Origin, RECORDS_PAGE_MAX, ReadRecords, Record, RecordPage, SearchPage,
        Selector, Start, Summary, Unavailable,
    },
};
use mainstem_broker_core::Caller;
use mainstem_broker_security::{Operation, Resource};
use mainstem_record::{Offset, PartitionId};

pub use self::condition::Condition;
pub(super) use self::turns::InspectionGate;
use self::{
    cursor::{Cursor, Direction},
    decoder::Decoder,
    probe::Probe,
    range::{RangeEnd, selected_times_ms},
    scan::{Budget, Scan, ScanError},
    tally::Tally,
    view::{OVERHEAD_BYTES, Viewer},
};
use super::{
    Operator,
    ends::{Bounds, Ends},
    partitions_of,
};

/// The maximum number of partitions that one read of records through the admin API may cover. Two
/// cursors of this size must fit in a request body.
const PARTITIONS_MAX: usize = 10_000;
/// The maximum number of partitions that are scanned for one page of records.
const SCANS_MAX: usize = 256;
/// The number of partitions that are scanned concurrently.
const CONCURRENCY: usize = 8;
/// The total bytes that the partition scans for one page of records may read. `SCAN_BYTES` bounds
/// the share of one scan.
const SCANNED_BYTES: usize = 32 << 20;
const SCAN_BYTES: (usize, usize) = (128 << 10, 8 << 20);
/// The number of records that the scan of one partition may always keep for a page, however many
/// partitions share the page.
const SCAN_RECORDS_MIN: usize = 50;
/// The size limit of a page of records. The page ends with the record that exceeds this size.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// The timeout for scanning the partitions for one page of records.
const SCAN_WAIT: Duration = Duration::from_secs(10);
/// The time after which a search or a summary of records returns a partial page, to report
/// progress.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// The maximum number of record summaries, each for one topic name and time step, in a page.
const SUMMARIES_MAX: usize = 5_000;
/// The size limit of a page of summaries that is bounded by bytes. A reader gets a name's summary
/// once for each page, so a page should have room for a whole fleet.
const SUMMARIES_BYTES_MAX: usize = 8 << 20;
/// The maximum number of unavailable partitions that a page names.
const UNAVAILABLE_MAX: usize = 100;

/// The reason why each partition that failed could not be read for a page of records.
type Failures = BTreeMap<PartitionId, String>;

/// Merges the scans' records by timestamp until the page is full.
///
/// The merge also stops at the point that an unfinished scan has reached, because that partition's
/// next record may come first. For the same reason, no record older than `floor_ms` is taken.
fn merge(scans: &mut [Scan], direction: Direction, limit: usize, floor_ms: i64) -> Vec<Record> {
    let key = |scan: &Scan| {
        let time_ms = match scan.found.front() {
            Some(next) => next.record.timestamp_ms,
            None if scan.is_finished() => return None,
            None => scan.reached_ms?,
        };
        let time = match direction {
            Direction::Forward => time_ms,
            Direction::Backward => time_ms.saturating_neg(),
        };
        // A page of few records goes on with the other partitions' records of the same time. A page
        // that is bounded by bytes always ends this way, and so keeps the order of the partitions.
        let yields = scan.found.is_empty() && scan.viewer.probe.parts.is_none();
        Some((time, yields))
    };
    let mut heads: BinaryHeap<_> = scans
        .iter()
        .enumerate()
        .filter_map(|(place, scan)| Some(Reverse((key(scan)?, place))))
        .collect();

    let mut records = Vec::new();
    let mut bytes = 0;
    while records.len() < limit
        && bytes < PAGE_BYTES_MAX
        && let Some(Reverse((_, place))) = heads.pop()
        && let Some(next) = scans[place].found.front()
        && next.record.timestamp_ms >= floor_ms
        && let Some(shown) = scans[place].found.pop_front()
    {
        bytes += shown.bytes;
        records.push(shown.record);
        heads.extend(key(&scans[place]).map(|key| Reverse((key, place))));
    }
    records
}

/// Returns the budget of each of `shares` scans for a page of at most `limit` records.
fn budget_of(probe: &Probe, limit: usize, shares: usize, until: Duration) -> Budget {
    let by_count = Budget {
        records: (limit.saturating_mul(4) / shares)
            .max(SCAN_RECORDS_MIN)
            .min(limit),
        bytes: (SCANNED_BYTES / shares).clamp(SCAN_BYTES.0, SCAN_BYTES.1),
        kept_bytes_max: usize::MAX,
        until,
    };

    match (&probe.grouping, probe.parts) {
        (None, None) => by_count,
        (None, Some(_)) => {
            let kept_bytes_max = PAGE_BYTES_MAX / shares;
            Budget {
                records: by_count.records.min(kept_bytes_max / OVERHEAD_BYTES),
                kept_bytes_max,
                ..by_count
            }
        }
        (Some(_), None) => Budget {
            records: SUMMARIES_MAX / shares,
            ..by_count
        },
        (Some(_), Some(_)) => Budget {
            records: usize::MAX,
            bytes: SCANNED_BYTES / shares,
            kept_bytes_max: SUMMARIES_BYTES_MAX / shares,
            until,
        },
    }
}

/// Returns an upper bound on the timestamps in the partitions that a backward page had no room to
/// scan. Returns `None` if there are no such partitions.
fn unscanned_ms(cursor: &Cursor, ends: &Ends, scans: &[Scan], failures: &Failures) -> Option<i64> {
    if cursor.direction == Direction::Forward {
        return None;
    }
    let scanned: BTreeSet<_> = scans.iter().map(|scan| scan.viewer.id).collect();
    let left = ends.iter().filter(|(id, bounds)| {
        cursor.has_more(**id, bounds) && !scanned.contains(*id) && !failures.contains_key(*id)
    });
    left.map(|(id, _)| cursor.newest_ms(*id)).max()
}

/// Whether a read from `start` returns the newest records first.
pub fn is_backward(start: &Start) -> bool {
    match start {
        Start::Forward(_) => false,
        Start::Backward(_) => true,
        Start::Cursor(text) => {
            Cursor::decode(text).is_ok_and(|cursor| cursor.direction == Direction::Backward)
        }
    }
}

impl Operator {
    /// Reads one page of records.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`] for a topic or partition, or [`Error::Invalid`].
    pub async fn records(&self, caller: &Caller, read: &ReadRecords) -> Result<RecordPage, Error> {
        Ok(self.search_records(caller, read).await?.page)
    }

    /// Like [`Self::records`], with the findings of the read's condition.
    ///
    /// # Errors
    /// As [`Self::records`].
    pub async fn search_records(
        &self,
        caller: &Caller,
        read: &ReadRecords,
    ) -> Result<SearchPage<Record>, Error> {
        if read.limit == 0 || (read.limit > RECORDS_PAGE_MAX && read.search.parts.is_none()) {
            let text = format!("the limit must be from 1 to {RECORDS_PAGE_MAX}");
            return Err(Error::Invalid(text));
        }
        let probe = Arc::new(Probe::new(&read.search, None)?);
        let take =
            |scans: &mut [Scan], direction, floor_ms| merge(scans, direction, read.limit, floor_ms);
        let page = self.record_page(caller, read, &probe, take).await?;
        let condition = probe.report()?;
        Ok(SearchPage { page, condition })
    }

    /// Reads one page of summaries of the records that `read` selects. The `limit` and `bytes_max`
    /// of `read` do not apply.
    ///
    /// # Errors
    /// As [`Self::records`]. A summary reads only forward.
    pub async fn summaries(
        &self,
        caller: &Caller,
        read: &ReadRecords,
        grouping: Grouping,
    ) -> Result<RecordPage<Summary>, Error> {
        Ok(self.search_summaries(caller, read, grouping).await?.page)
    }

    /// Like [`Self::summaries`], with the findings of the read's condition.
    ///
    /// # Errors
    /// As [`Self::summaries`].
    pub async fn search_summaries(
        &self,
        caller: &Caller,
        read: &ReadRecords,
        grouping: Grouping,
    ) -> Result<SearchPage<Summary>, Error> {
        if is_backward(&read.start) {
            return Err(Error::Invalid("a summary reads only forward".to_owned()));
        }
        if grouping.step_ms.is_some_and(|step_ms| step_ms < 1) {
            return Err(Error::Invalid("step_ms must be at least 1".to_owned()));
        }

        let probe = Arc::new(Probe::new(&read.search, Some(grouping))?);
        let take = |scans: &mut [Scan], _: Direction, _: i64| -> Vec<(Tally, Viewer)> {
            scans
                .iter_mut()
                .map(|scan| (std::mem::take(&mut scan.tally), scan.viewer.clone()))
                .collect()
        };
        let page = self.record_page(caller, read, &probe, take).await?;
        let condition = probe.report()?;

        let finish = move || {
            page.map_items(|tallies| {
                let mut items = Vec::new();
                for (tally, viewer) in tallies {
                    tally.finish(&viewer, &mut items);
                }
                items
            })
        };
        let finished = self.core().env.blocking("sum up records", finish).await;
        let page = finished.ok_or_else(|| Error::Unavailable("the node is stopping".to_owned()))?;
        Ok(SearchPage { page, condition })
    }

    /// Builds one page of a read: scans the selected partitions, and calls `take` to turn the
    /// scans' records into the page's items. The cursor stops before any records that `take` leaves
    /// in the scans.
    async fn record_page<T>(
        &self,
        caller: &Caller,
        read: &ReadRecords,
        probe: &Arc<Probe>,
        take: impl FnOnce(&mut [Scan], Direction, i64) -> Vec<T>,
    ) -> Result<RecordPage<T>, Error> {
        let mut viewers = self.viewers(caller, read, probe).await?;
        let ids: Vec<_> = viewers.iter().map(|viewer| viewer.id).collect();
        let mut cursor = match &read.start {
            Start::Forward(origin) => Cursor::new(Direction::Forward, *origin, &ids),
            Start::Backward(origin) => Cursor::new(Direction::Backward, *origin, &ids),
            Start::Cursor(text) => Cursor::decode(text)?,
        };

        let mut ends = self.ends(ids.clone()).await;
        cursor.follow(&ids, &ends);
        let mut tail = Cursor::new(Direction::Forward, Origin::Latest, &ids);
        tail.follow(&ids, &ends);
        let end = read.until.as_deref().map(RangeEnd::decode).transpose()?;
        if let Some(end) = &end {
            end.cursor.cap(&mut ends);
        }
        let times_ms = selected_times_ms(&cursor, end.as_ref(), read.search.is_seek);
        for viewer in &mut viewers {
            viewer.times_ms.clone_from(&times_ms);
        }

        let leaderless = ids.iter().filter(|id| !ends.contains_key(id));
        let reason = "it has no leader that answers";
        let mut failures: Failures = leaderless.map(|id| (*id, reason.to_owned())).collect();

        let scanned = self.scan(&viewers, &mut cursor, &ends, read.limit, &mut failures);
        let mut scans = scanned.await;
        let floor_ms = unscanned_ms(&cursor, &ends, &scans, &failures);
        let items = take(&mut scans, cursor.direction, floor_ms.unwrap_or(i64::MIN));
        if floor_ms.is_none() {
            cursor.times_ms.clear();
        }

        let image = self.core().image();
        let count = |id, range| u64::try_from(image.count_offsets(id, range)).unwrap_or(0);
        let mut passed = 0_u64;
        for scan in &scans {
            let next = scan.found.front().map(|sized| Offset(sized.record.offset));
            let position = next.map_or(scan.position, |next| cursor.direction.at(next));
            cursor.advance(scan.viewer.id, position);
            let next_ms = scan.found.front().map(|sized| sized.record.timestamp_ms);
            if floor_ms.is_some()
                && let Some(time_ms) = next_ms.or(scan.reached_ms)
            {
                cursor.times_ms.insert(scan.viewer.id, time_ms);
            }

            // The differences of all pages add up, unlike the counts of parts of a thinned range.
            let end = ends
                .get(&scan.viewer.id)
                .map_or(position, |bounds| bounds.end)
                .max(position)
                .max(scan.began);
            let from = |start| count(scan.viewer.id, start..end);
            passed = passed.saturating_add(from(position).abs_diff(from(scan.began)));
        }

        let left = ends
            .iter()
            .map(|(id, bounds)| count(*id, cursor.remaining(*id, bounds)));
        let remaining = left.fold(0, u64::saturating_add);
        let mut readable = ends.iter().filter(|(id, _)| !failures.contains_key(id));
        let more = readable.any(|(id, bounds)| cursor.has_more(*id, bounds));
        let unavailable = viewers.iter().filter_map(|viewer| {
            Some(Unavailable {
                error: failures.remove(&viewer.id)?,
                topic: viewer.topic.name.clone(),
                partition: viewer.id.index.0,
            })
        });

        Ok(RecordPage {
            items,
            next: cursor.encode(),
            more,
            tail: tail.encode(),
            unavailable: unavailable.take(UNAVAILABLE_MAX).collect(),
            scanned: passed,
            remaining,
        })
    }

    /// Checks the caller's rights, and returns one record selector and converter ([`Viewer`]) for
    /// each partition that the read's topic or filter covers.
    async fn viewers(
        &self,
        caller: &Caller,
        read: &ReadRecords,
        probe: &Arc<Probe>,
    ) -> Result<Vec<Viewer>, Error> {
        let lens = || Arc::new(self.0.broker.mqtt().admin().lens(caller));
        let (topics, only, filter, lens) = match &read.selector {
            Selector::Topic(name, only) => {
                let topic = self.find_topic(caller, Operation::Read, name).await?;
                (vec![topic], *only, None, lens())
            }
            Selector::Filter(filter) => {
                let lens = lens();
                let topics = lens.topics(caller, filter)?;
                (topics, None, Some(Arc::from(filter.as_str())), lens)
            }
        };

        let mut viewers = Vec::new();
        for topic in topics {
            let ids = partitions_of(&topic, only)?;
            if viewers.len() + ids.len() > PARTITIONS_MAX {
                return Err(Error::Invalid(format!(
                    "a read covers at most {PARTITIONS_MAX} partitions: name a partition, or the \
                     first level of the filter"
                )));
            }

            let has_mqtt = lens.shows(&topic);
            let has_kafka = self.allows(caller, Operation::Read, Resource::Topic(&topic.name));
            let versions = probe.uses_schemas().then(|| self.schema_versions(topic.id));
            let encoding = probe.encoding.unwrap_or(Encoding::Auto);
            let mut decoder = Decoder::new(encoding, versions.unwrap_or_default());
            if let Some(schema) = self.core().compiled_schema(topic.id)
                && probe.uses_schemas()
            {
                decoder.former_ids = schema.former_ids();
            }

            viewers.extend(ids.into_iter().map(|id| Viewer {
                id,
                topic: topic.clone(),
                lens: lens.clone(),
                filter: filter.clone(),
                times_ms: None,
                has_mqtt,
                has_kafka,
                bytes_max: read.bytes_max,
                probe: probe.clone(),
                decoder: decoder.clone(),
                births: Arc::default(),
            }));
        }
        Ok(viewers)
    }

    /// Scans the next `SCANS_MAX` partitions that have unread records.
    async fn scan(
        &self,
        viewers: &[Viewer],
        cursor: &mut Cursor,
        ends: &Ends,
        limit: usize,
        failures: &mut Failures,
    ) -> Vec<Scan> {
        let mut due: Vec<_> = viewers
            .iter()
            .filter_map(|viewer| {
                let bounds = ends.get(&viewer.id)?;
                cursor
                    .has_more(viewer.id, bounds)
                    .then_some((viewer, *bounds))
            })
            .collect();
        let first = cursor.rotation % due.len().max(1);
        due.rotate_left(first);
        due.sort_by_key(|(viewer, _)| Reverse(cursor.newest_ms(viewer.id)));
        due.truncate(SCANS_MAX);

        let Some((first, _)) = due.first() else {
            return Vec::new();
        };
        let until = self.core().env.now() + SEARCH_TIME;
        let budget = budget_of(&first.probe, limit, due.len(), until);

        let deadline = self.core().env.now() + SCAN_WAIT;
        let mut work = Vec::with_capacity(due.len());
        for (viewer, bounds) in due {
            let operator = self.clone();
            let id = viewer.id;
            let direction = cursor.direction;
            let origin = cursor.origin;
            let position = cursor.position(id);
            let viewer = viewer.clone();
            work.push(async move {
                let env = &operator.core().env;
                // A partition that gets no time has not failed, and is among the first to be
                // scanned for the next page.
                let left = deadline
                    .checked_sub(env.now())
                    .filter(|time| !time.is_zero())?;
                let scan = Box::pin(
                    operator.scan_one(viewer, bounds, direction, origin, position, budget),
                );
                let scan = env.timeout(left, scan).await;
                Some((id, scan.unwrap_or(Err(ScanError::TimedOut))))
            });
        }

        let mut results = stream::iter(work).buffer_unordered(CONCURRENCY);
        let mut scans = Vec::new();
        let mut bytes = 0;
        // Each scan keeps at least one record, however large.
        while bytes < 2 * SCANNED_BYTES
            && let Some(scanned) = results.next().await
        {
            let Some((id, result)) = scanned else {
                continue;
            };
            cursor.rotation = cursor.rotation.wrapping_add(1);
            match result {
                Ok(scan) => {
                    bytes += scan.found.iter().map(|sized| sized.bytes).sum::<usize>();
                    scans.push(scan);
                }
                Err(error) => drop(failures.insert(id, error.to_string())),
            }
        }

        scans.sort_unstable_by_key(|scan| scan.viewer.id);
        scans
    }

    async fn scan_one(
        &self,
        viewer: Viewer,
        bounds: Bounds,
        direction: Direction,
        origin: Origin,
        position: Option<Offset>,
        budget: Budget,
    ) -> Result<Scan, ScanError> {
        let position = match position {
            Some(position) => position,
            None => {
                let grouping = viewer.probe.grouping.as_ref();
                let located = match origin {
                    Origin::TimeMs(time_ms) if grouping.is_some_and(|by| by.is_by_arrival) => {
                        self.locate_arrival(viewer.id, bounds, time_ms).await
                    }
                    _ => self.locate(viewer.id, bounds, origin, bounds.stable).await,
                };
                located.ok_or(ScanError::OffsetOfTime)?
            }
        };
        let scan = Scan {
            viewer,
            direction,
            bounds,
            budget,
            found: VecDeque::new(),
            found_bytes: 0,
            tally: Tally::default(),
            began: position,
            position,
            reached_ms: None,
            wanted: BTreeSet::new(),
        };
        scan.run(self).await
    }
}
