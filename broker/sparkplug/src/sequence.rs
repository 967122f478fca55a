//! Finds the signs of a lost birth in an edge node's sequence numbers.
//!
//! A birth has QoS 0, so it may never reach the log. An edge node numbers its messages from 0 at its
//! birth to 255, and then from 0 again. A mere gap in the numbers is taken for lost data, because
//! the broker asks for no new birth and would stop decoding for good.

/// A return to 1 after these numbers is neither a swap of two messages nor a short loss around 0.
const FAR_FROM_ZERO: std::ops::Range<u8> = 3..250;

#[derive(Debug, Default)]
pub(crate) struct Sequence {
    /// The number of the last message. `None` if that number is unknown.
    pub(crate) last: Option<u8>,
    /// True once the numbers have stood still or gone back, as when each device counts for itself.
    is_erratic: bool,
    /// The latest timestamp of the edge node's data, also from before its birth. 0 before the first
    /// data, and `None` if the timestamp is unknown.
    pub(crate) latest_data_ms: Option<u64>,
}

impl Sequence {
    /// Whether `seq` is the next number. `None` if either number is unknown.
    pub(crate) fn is_continued_by(&self, seq: Option<u8>) -> Option<bool> {
        Some(self.last?.wrapping_add(1) == seq?)
    }

    /// Notes a message's number, and returns whether the numbers have begun anew.
    pub(crate) fn advance(&mut self, seq: Option<u8>, sent_ms: Option<u64>) -> bool {
        let Some((last, seq)) = std::mem::replace(&mut self.last, seq).zip(seq) else {
            return false;
        };
        if seq == 1 && sent_ms.is_some() && sent_ms <= self.latest_data_ms {
            // A link or a bridge is repeating messages.
            return false;
        }
        let is_restart = !self.is_erratic && seq == 1 && FAR_FROM_ZERO.contains(&last);
        self.is_erratic |= !is_restart && seq.wrapping_sub(last).cast_signed() <= 0;
        is_restart
    }
}
