//! Finds the PUBRELs that have arrived behind packets which an ending connection may never handle.
//!
//! A client may take its PUBREL for the end of the exchange, and reuse the packet id on its next
//! connection. If the session still held that id, the new message would be acknowledged as a repeat
//! and dropped. So the connection looks ahead in its input, and reports each PUBREL to the session.
//! The packets stay in the input, and are handled in their order if the connection gets that far.
//!
//! The other packets there need no such care. Without a PUBACK, PUBREC or PUBCOMP the broker
//! repeats its own packet, and a SUBSCRIBE or UNSUBSCRIBE has not been acknowledged.

use std::{
    future::poll_fn,
    pin::pin,
    task::{Context as TaskContext, Poll},
};

use super::Shell;
use crate::{
    codec::{Packet, packet::PacketType},
    shell::{
        deadlines::before,
        end::{CLOSE_STEP_TIMEOUT, End},
    },
};

// === impl Shell ===

impl Shell<'_> {
    /// Whether the rest of the input may have a PUBREL that counts. Nothing counts behind a
    /// DISCONNECT.
    pub(super) fn may_have_unread_pubrels(&self) -> bool {
        self.machine.awaits_any_pubrel() && !matches!(self.end, Some(End::Client { .. }))
    }

    /// Reports the PUBRELs in the input of a connection that has ended.
    pub(super) async fn note_last_pubrels(&mut self) {
        let env = &self.context.env;
        let looking_ahead = pin!(poll_fn(|task| self.poll_unread_pubrels(task)));
        before(env, env.now() + CLOSE_STEP_TIMEOUT, looking_ahead).await;
    }

    /// Reads ahead, and reports the PUBRELs in the input. Returns `Pending` while bytes that have
    /// arrived are still to be read.
    pub(super) fn poll_unread_pubrels(&mut self, task: &mut TaskContext<'_>) -> Poll<()> {
        if !self.may_have_unread_pubrels() {
            return Poll::Ready(());
        }

        let progress = self.poll_arrived(task);

        let context = self.context;
        for frame in self
            .input
            .peek(context.packet_bytes_max, PacketType::PubRel)
        {
            let packet = Packet::decode(frame, self.peer.version, &context.limits);
            if let Ok(Packet::PubRel(pubrel)) = packet
                && self.machine.awaits_pubrel(pubrel.packet_id)
            {
                self.session.note_pubrel(pubrel.packet_id.get());
            }
        }
        progress
    }
}
