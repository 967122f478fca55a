//! Charges the buffers of a connection to the node's budget of memory.

use super::Shell;
use crate::codec::packet::PacketType;

// === impl Shell ===

impl Shell<'_> {
    /// Charges the packets that were read and not yet answered.
    pub(super) fn charge_input(&mut self) {
        if !self.may_answer() || self.is_throttled() {
            self.budget.stand_back();
        }
        let capacity = self.input.capacity() - self.input_behind_replies();
        let publishes = self.inbound.charge() + self.transit_bytes();
        self.budget.charge(capacity, publishes);
    }

    /// Charges the messages and replies that the client has not taken.
    pub(super) fn charge_delivery(&mut self) {
        let waiting = self.outbound.charge() + self.output.charge();
        self.delivery.set(waiting + self.input_behind_replies());
    }

    /// The buffered input that waits until the client reads its replies. It counts as delivery, so
    /// that the share for input never depends on a reader.
    fn input_behind_replies(&self) -> usize {
        if self.output.len() < self.reply_limit {
            0
        } else {
            self.input.capacity()
        }
    }

    /// Whether the next packet is a PUBLISH that waits for the memory of earlier ones.
    pub(super) fn is_publish_paused(&self) -> bool {
        let publishes = self.inbound.charge();
        !self.budget.takes_publish(&self.input, publishes)
            && self.input.next_type() == Some(PacketType::Publish)
    }
}
