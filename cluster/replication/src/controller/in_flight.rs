//! Tracks the controller's seal requests that brokers have not answered yet.
//!
//! A seal repeats its request after a fixed pause. A broker that fences thousands of segments needs
//! longer than that, and the repeats would multiply its work. So a segment is left out of a request
//! while the same question is in flight. Every request ends with an answer, an error or a timeout,
//! after which the seal's next repeat is sent.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_record::{Member, Offset, SegmentId};

use crate::wire::SealQuestion;

/// The maximum number of requests in flight to one broker. A request beyond the limit is dropped,
/// and a later tick repeats it.
const REQUESTS_MAX: usize = 16;

/// A question about one segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Fence(SegmentId),
    Digest(SegmentId, Offset),
}

/// The requests in flight, by broker.
#[derive(Default)]
pub(super) struct InFlight(BTreeMap<Member, BrokerRequests>);

#[derive(Default)]
struct BrokerRequests {
    count: usize,
    subjects: BTreeSet<Subject>,
}

/// A request that must be passed to [`InFlight::end`].
pub(super) struct SentRequest {
    to: Member,
    subjects: Vec<Subject>,
}

impl InFlight {
    /// Removes from `question` what is in flight already, and records the rest. Returns `None` if
    /// the request must not be sent.
    pub(super) fn begin(&mut self, to: Member, question: &mut SealQuestion) -> Option<SentRequest> {
        let requests = self.0.entry(to).or_default();
        if requests.count >= REQUESTS_MAX {
            return None;
        }

        let mut subjects = Vec::new();
        let mut is_new = |subject| {
            let is_new = requests.subjects.insert(subject);
            if is_new {
                subjects.push(subject);
            }
            is_new
        };
        let is_empty = match question {
            SealQuestion::Fence { orders, .. } => {
                orders.retain(|order| is_new(Subject::Fence(order.segment)));
                orders.is_empty()
            }
            SealQuestion::DigestAt(questions) => {
                questions.retain(|asked| is_new(Subject::Digest(asked.segment, asked.end)));
                questions.is_empty()
            }
            // A repeat may name a better source.
            SealQuestion::CopyTail(_) => false,
        };
        if is_empty {
            return None;
        }

        requests.count += 1;
        Some(SentRequest { to, subjects })
    }

    /// Records that a request has ended, with any outcome.
    pub(super) fn end(&mut self, request: &SentRequest) {
        let Some(requests) = self.0.get_mut(&request.to) else {
            return;
        };

        requests.count -= 1;
        for subject in &request.subjects {
            requests.subjects.remove(subject);
        }
        if requests.count == 0 {
            self.0.remove(&request.to);
        }
    }
}
