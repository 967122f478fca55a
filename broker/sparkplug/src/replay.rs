//! Tells an edge node's live messages from those that a link or a bridge may be sending again.
//!
//! A clock that steps back before a birth passes through the times of the former aliases once more, so
//! a timestamp cannot tell live data from a repeat. Live data has the number that is due, and is no
//! copy of a recent message. Any other message is *suspect*, and so is the run that continues its
//! numbers. A run after a lost message looks the same, and lasts until the edge node's next birth.

/// The memory of one edge node's checksums.
pub(crate) const CHECKSUM_BYTES: usize = size_of::<[u32; 256]>();

#[derive(Debug, Default)]
pub(crate) struct Replay {
    /// The number of the last live message. `None` if that number is unknown.
    live: Option<u8>,
    /// The timestamp of the last live message.
    live_ms: Option<u64>,
    /// The number of the last message, if the next number continues a suspect run.
    suspect: Option<u8>,
    /// The checksum of the last payload with each number, also from before the birth.
    checksums: Option<Box<[u32; 256]>>,
}

impl Replay {
    /// Notes the edge node's own birth.
    pub(crate) fn restart(&mut self, seq: Option<u8>, sent_ms: Option<u64>) {
        self.live = seq;
        self.live_ms = sent_ms;
        self.suspect = None;
    }

    pub(crate) fn knows_due_number(&self) -> bool {
        self.live.is_some()
    }

    /// Notes any other message, and returns whether it is suspect. `is_in_pace` stands in for the
    /// number while no number is known to be due.
    pub(crate) fn note(
        &mut self,
        seq: Option<u8>,
        sent_ms: Option<u64>,
        payload: &[u8],
        is_in_pace: bool,
    ) -> bool {
        let Some(seq) = seq else {
            return false;
        };

        let mut crc = flate2::Crc::new();
        crc.update(payload);
        let checksums = self.checksums.get_or_insert_with(|| Box::new([0; 256]));
        let is_copy = std::mem::replace(&mut checksums[usize::from(seq)], crc.sum()) == crc.sum();

        let follows = |last: u8| last.wrapping_add(1) == seq;
        let is_due = self.live.map_or(is_in_pace, follows);
        // With a clock that stands still, live data can be a copy, and a loss must not end the names.
        let stands_still = sent_ms == self.live_ms;
        let begins_run = if stands_still {
            is_copy && !is_due
        } else {
            is_copy || !is_due
        };
        if !begins_run && !self.suspect.is_some_and(follows) {
            self.restart(Some(seq), sent_ms);
            return false;
        }

        // A repeat that has reached the last live message is over.
        let has_caught_up = stands_still && self.live == Some(seq);
        self.suspect = (!has_caught_up).then_some(seq);
        true
    }
}
