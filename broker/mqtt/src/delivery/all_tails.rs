//! The tails of all Kafka topics that a leading wildcard reaches, which returning sessions share.

use std::{ops::Range, sync::Arc, time::Duration};

use mainstem_broker_follower::{ReadRequest, SharedTails};
use mainstem_metadata::{Image, mqtt_routes::RouteTable};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::{
    Deliverer, Levels, ReadFilters, Reading,
    sketch::{Sketch, Summary},
};

/// The time for which the dispatchers keep running for the next session.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// The most records that are read to extend a sketch. A session that is further behind in a
/// partition uses the log's index there.
const EXTENDED_RECORDS_MAX: i64 = 256;
/// The longest time for which a CONNECT waits for sketches.
const EXTEND_WAIT: Duration = Duration::from_millis(200);

/// The tails of the readable topics of one image.
pub(crate) struct AllTails {
    version: u64,
    routes: Arc<RouteTable>,
    pub(crate) topics: Arc<SharedTails>,
    /// The sketch of each partition of `topics` that can be read.
    sketches: Vec<Option<Arc<Sketch>>>,
    /// The last copy of each sketch. The copies lie together and under one lock, so a session
    /// passes them several times faster than the sketches.
    summaries: Mutex<Vec<Option<Summary>>>,
    /// The lowest offset to which each sketch has been extended. The lock is held during an
    /// extension, so that a returning fleet reads each record once.
    extended_to: tokio::sync::Mutex<Vec<Offset>>,
}

/// Keeps the last [`AllTails`] for a while.
#[derive(Default)]
pub(crate) struct KeptTails {
    /// The tails, and the time of their last use.
    last: Mutex<Option<(Arc<AllTails>, Duration)>>,
}

// === impl AllTails ===

impl AllTails {
    /// Returns the check that `LogFollower::resume_all` needs for a follower that wants the records
    /// of `filters`. The check holds the lock of the summaries.
    pub(crate) fn has_none(&self, filters: &[Levels]) -> impl FnMut(usize, Range<Offset>) -> bool {
        let mut summaries = self.summaries.lock();
        move |place: usize, range: Range<Offset>| {
            let has_none = |summary: &Summary| summary.has_none(&range, filters);
            let copy = &mut summaries[place];
            if copy.as_ref().is_some_and(has_none) {
                return true;
            }
            *copy = self.sketches[place]
                .as_ref()
                .and_then(|sketch| sketch.summary(&self.routes));
            copy.as_ref().is_some_and(has_none)
        }
    }
}

// === impl KeptTails ===

impl KeptTails {
    /// Lets go of tails that no session has used for a while.
    pub(crate) fn expire(&self, now: Duration) {
        self.last
            .lock()
            .take_if(|(_, used_at)| now > *used_at + KEPT_FOR);
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// Returns the tails of all topics of `image` that a leading wildcard reaches.
    pub(crate) fn all_tails(self: &Arc<Self>, image: &Image) -> Arc<AllTails> {
        let mut last = self.kept_tails.last.lock();
        let known = last
            .as_ref()
            .map(|(all, _)| all.clone())
            .filter(|all| all.version == image.version);
        let all = known.unwrap_or_else(|| Arc::new(self.open_all(image)));
        *last = Some((all.clone(), self.core.env.now()));
        all
    }

    fn open_all(self: &Arc<Self>, image: &Image) -> AllTails {
        let mut topics = self.router.relevant_topics(image, ["+"]);
        topics.retain(|topic| self.is_readable(topic));
        let topics = SharedTails::new(topics.iter().map(|topic| self.open(topic).tails).collect());
        let sketches = topics.partitions().iter().map(|(id, _)| {
            let sketch = self.dispatchers.get(*id)?.sketch.clone();
            sketch.enable();
            Some(sketch)
        });
        AllTails {
            version: image.version,
            routes: image.mqtt_routes.clone(),
            sketches: sketches.collect(),
            summaries: vec![None; topics.partitions().len()].into(),
            extended_to: vec![Offset(i64::MAX); topics.partitions().len()].into(),
            topics: Arc::new(topics),
        }
    }

    /// Extends the sketches of local partitions back to the sorted `positions`, where that is cheap.
    pub(crate) async fn extend_sketches(self: &Arc<Self>, positions: &[(PartitionId, Offset)]) {
        let extending = async {
            let all = self.all_tails(&self.core.image());
            let mut extended_to = all.extended_to.lock().await;
            let mut positions = positions.iter().peekable();
            for (place, (id, tail)) in all.topics.partitions().iter().enumerate() {
                while positions.next_if(|(other, _)| other < id).is_some() {}
                if let Some(&(_, from)) = positions.next_if(|(other, _)| other == id)
                    && from < extended_to[place]
                    && let (Some(sketch), Some(tail)) = (&all.sketches[place], tail)
                {
                    let start = sketch.summary(&all.routes).map(|known| known.range.start);
                    let end = start.unwrap_or_else(|| tail.done());
                    match end.0 - from.0 {
                        ..=0 => {}
                        1..=EXTENDED_RECORDS_MAX => {
                            Box::pin(self.extend_sketch(*id, sketch, from..end)).await
                        }
                        _ => continue,
                    }
                    extended_to[place] = from;
                }
            }
        };
        // After a timeout, the session reads the remaining partitions itself.
        let _ = self.core.env.timeout(EXTEND_WAIT, extending).await;
    }

    async fn extend_sketch(&self, id: PartitionId, sketch: &Sketch, range: Range<Offset>) {
        let local = self.core.log.partition(id);
        if local.is_none_or(|local| local.segment_view(range.start).is_none()) {
            return;
        }
        let request = ReadRequest {
            end: range.end,
            ..ReadRequest::unbounded(id, range.start)
        };
        if let Reading::Chunk(chunk) = self.read_unmetered(&request, &ReadFilters::default()).await
        {
            sketch.add(&self.core, id, range.start, &chunk);
        }
    }
}
