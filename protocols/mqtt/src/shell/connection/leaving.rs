//! Lets a client finish that is leaving by itself while the node drains its connection.
//!
//! A draining connection handles no packets, and its end publishes the will. A DISCONNECT that has
//! already arrived must cancel that will. The publishes before it count too, because a device often
//! announces its own departure in place of the will.

use std::{future::poll_fn, pin::pin};

use tokio_util::sync::CancellationToken;

use super::Shell;
use crate::{
    codec::{Frame, packet::PacketType},
    shell::{
        deadlines::before,
        end::{CLOSE_STEP_TIMEOUT, End},
    },
};

// === impl Shell ===

impl Shell<'_> {
    /// Serves a drained connection up to a DISCONNECT that has arrived. If there is none, or a
    /// publish before it cannot be enqueued in time, the connection still ends as drained.
    pub(super) async fn finish_if_client_leaves(&mut self) {
        let context = self.context;
        let deadline = context.env.now() + CLOSE_STEP_TIMEOUT;
        let reading = poll_fn(|task| self.poll_arrived(task));
        before(&context.env, deadline, pin!(reading)).await;

        let Some(disconnect) = self.buffered(PacketType::Disconnect) else {
            return;
        };

        self.end = None;
        self.deadlines.cancel_drain();
        self.throttle.lift();
        let no_drain = CancellationToken::new();
        before(&context.env, deadline, pin!(self.serve(&no_drain))).await;

        let loses_publish =
            self.inbound.has_unsent_publish() || self.buffered(PacketType::Publish).is_some();
        if self.end.is_none() && !loses_publish {
            self.packet(disconnect);
        }
        self.end(End::Shutdown);
    }

    /// Returns the first packet of a type in the input, and leaves it there.
    fn buffered(&self, kind: PacketType) -> Option<Frame> {
        let frames = self.input.peek(self.context.packet_bytes_max, kind);
        frames.into_iter().next()
    }
}
