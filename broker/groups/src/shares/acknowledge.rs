//! Applies a member's acknowledgements to a ledger, either all or none. This module does no I/O.

use std::{ops::Range, time::Duration};

use mainstem_broker_core::{
    ErrorCode,
    share::{Ledger, MemberId, Settlement, count},
};
use mainstem_record::{Offset, PartitionId};

use super::{Acknowledgement, metrics::Counts};

const ACCEPT: u8 = 1;
const RELEASE: u8 = 2;
const REJECT: u8 = 3;
const RENEW: u8 = 4;

/// The acknowledging member, with the group configs that apply.
#[derive(Debug, Clone, Copy)]
pub(super) struct Acknowledger {
    pub(super) member: MemberId,
    pub(super) deliveries_max: i16,
    /// The deadline of a renewed lock; `None` if the group does not renew.
    pub(super) renewed_until: Option<Duration>,
}

/// Checks that the ranges ascend without overlap, and that each range has one valid kind, or one
/// for each offset.
pub(super) fn check_form(all: &[Acknowledgement], is_renewal: bool) -> Result<(), ErrorCode> {
    let kind_max = if is_renewal { RENEW } else { REJECT };
    let mut end = Offset::ZERO;
    for one in all {
        let offsets = one.first..one.last.next();
        let is_valid = end <= one.first
            && one.first <= one.last
            && one.last < offsets.end
            && [1, count(&offsets)].contains(&one.kinds.len())
            && one.kinds.iter().all(|kind| *kind <= kind_max);
        if !is_valid {
            return Err(ErrorCode::InvalidRequest);
        }
        end = offsets.end;
    }
    Ok(())
}

/// The runs of records with the same kind.
fn runs(one: &Acknowledgement) -> impl Iterator<Item = (Range<Offset>, u8)> {
    let mut start = one.first;
    one.kinds.chunk_by(u8::eq).map(move |kinds| {
        let end = match one.kinds.len() {
            1 => one.last.next(),
            _ => start.plus(kinds.len() as i64),
        };
        (std::mem::replace(&mut start, end)..end, kinds[0])
    })
}

// === impl Acknowledger ===

impl Acknowledger {
    /// Applies acknowledgements that have passed [`check_form`]. As in Kafka, records below the
    /// start offset are ignored.
    pub(super) fn apply(
        self,
        ledger: &mut Ledger,
        id: PartitionId,
        all: &[Acknowledgement],
    ) -> Result<Counts, ErrorCode> {
        let window = ledger.window(id).ok_or(ErrorCode::InvalidRecordState)?;
        for one in all {
            let offsets = one.first.max(window.start)..one.last.next();
            if offsets.end > window.end && !window.is_empty() {
                return Err(ErrorCode::InvalidRequest);
            }

            let may_not_renew = self.renewed_until.is_none() && one.kinds.contains(&RENEW);
            // A request on another connection has acquired these records again, and has not sent
            // them yet.
            let unsent = ledger.locks(id, &offsets, |_, deadline| deadline == Duration::MAX);
            if may_not_renew || !unsent.is_empty() || !ledger.holds_range(id, &offsets, self.member)
            {
                return Err(ErrorCode::InvalidRecordState);
            }
        }

        let mut counts = Counts::default();
        for (offsets, kind) in all.iter().flat_map(runs) {
            let offsets = offsets.start.max(window.start)..offsets.end;
            let settlement = match (kind, self.renewed_until) {
                (RENEW, Some(deadline)) => Settlement::LockedUntil(deadline),
                (RELEASE, _) => Settlement::Released(self.deliveries_max),
                _ => Settlement::Done,
            };
            counts.exhausted += ledger.settle_range(id, &offsets, settlement);

            match kind {
                ACCEPT => counts.accepted += count(&offsets),
                RELEASE => counts.released += count(&offsets),
                REJECT => counts.rejected += count(&offsets),
                _ => {}
            }
        }
        Ok(counts)
    }
}
