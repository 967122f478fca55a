//! Writes the queued frames of a connection. A long part that is stored in a file is sent from that
//! file, and everything else from memory (decision 0046).

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    sync::Arc,
};

use bytes::{Buf, Bytes, BytesMut};
use mainstem_env::{FilePosition, FileSender, Stream};
use tokio::io::{AsyncWriteExt, WriteHalf};

use super::Connection;
use crate::{frame::HEADER_BYTES, metrics::ConnectionMetrics, outbox::Outgoing};

/// Parts up to this length are appended to the copy buffer, which is cheaper than a separate slice.
const COPIED_BYTES_MAX: usize = 4096;

/// The write half of a connection, with the means to send from files if the stream has any.
pub(super) struct FrameWriter {
    pub(super) write: WriteHalf<Box<dyn Stream>>,
    pub(super) files: Option<FileSender>,
}

/// Bytes of several frames, for one vectored write.
#[derive(Debug, Default)]
struct Batch {
    parts: VecDeque<Bytes>,
    bytes: usize,
    /// The copy buffer, which follows `parts` and is still growing.
    copied: BytesMut,
}

/// Writes until the outbox is closed and empty, or the connection is aborted.
pub(super) async fn run(connection: Arc<Connection>, output: FrameWriter) -> io::Result<()> {
    let abort = connection.abort.clone();
    let written = abort.run_until_cancelled(output.write_all(&connection));
    written.await.unwrap_or(Ok(()))
}

// === impl FrameWriter ===

impl FrameWriter {
    async fn write_all(mut self, connection: &Connection) -> io::Result<()> {
        loop {
            let frames = connection.outbox.next(&connection.env).await;
            if frames.is_empty() {
                return self.write.shutdown().await;
            }
            self.write_frames(&frames, &connection.metrics).await?;
            let bytes = frames
                .iter()
                .map(|frame| HEADER_BYTES + frame.payload.len());
            connection.metrics.sent.inc_by(bytes.sum::<usize>() as u64);
            // Dropping the frames frees their room in the outbox, so that happens only after the
            // write.
            drop(frames);
        }
    }

    async fn write_frames(
        &mut self,
        frames: &[Outgoing],
        metrics: &ConnectionMetrics,
    ) -> io::Result<()> {
        let Self { write, files } = self;
        let mut batch = Batch::default();
        batch.copied.reserve(frames.len() * HEADER_BYTES * 2);

        let mut corked = None;
        for frame in frames {
            batch.copied.extend_from_slice(&frame.header.encode());
            for (part, stored) in frame.payload.parts() {
                if part.len() >= FileSender::WORTH_BYTES
                    && let Some(stored) = stored
                    && let Some(files) = files.as_ref()
                {
                    if corked.replace(files).is_none() {
                        files.set_corked(true);
                    }
                    write.write_all_buf(batch.closed()).await?;
                    send_stored(write, files, part, stored.clone(), metrics).await?;
                } else {
                    batch.add(part);
                }
            }
        }

        write.write_all_buf(batch.closed()).await?;
        if let Some(files) = corked {
            files.set_corked(false);
        }
        write.flush().await
    }
}

/// Sends `part` from its file. Any bytes that the file cannot supply are written from memory.
async fn send_stored(
    write: &mut WriteHalf<Box<dyn Stream>>,
    files: &FileSender,
    mut part: &[u8],
    mut stored: FilePosition,
    metrics: &ConnectionMetrics,
) -> io::Result<()> {
    while !part.is_empty() {
        let count = match files.send(&stored, part.len()) {
            Ok(count @ 1..) => {
                metrics.sent_from_files.inc_by(count as u64);
                count
            }
            // An ordinary write waits until the socket has room.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let count = part.len().min(COPIED_BYTES_MAX);
                write.write_all(&part[..count]).await?;
                count
            }
            // The file was truncated or closed. If the socket failed instead, this write fails too.
            Ok(0) | Err(_) => return write.write_all(part).await,
        };
        part.advance(count);
        stored.offset += count as u64;
    }
    Ok(())
}

// === impl Batch ===

impl Batch {
    fn add(&mut self, part: &Bytes) {
        if part.len() <= COPIED_BYTES_MAX {
            self.copied.extend_from_slice(part);
        } else {
            self.closed().push(part.clone());
        }
    }

    /// Turns the copy buffer into a part.
    fn closed(&mut self) -> &mut Self {
        let copied = self.copied.split().freeze();
        self.push(copied);
        self
    }

    fn push(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.bytes += part.len();
            self.parts.push_back(part);
        }
    }
}

impl Buf for Batch {
    fn remaining(&self) -> usize {
        self.bytes
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&[], |part| part)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut count = 0;
        for (slice, part) in slices.iter_mut().zip(&self.parts) {
            *slice = IoSlice::new(part);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.bytes, "wrote more bytes than are buffered");
        self.bytes -= count;
        while let Some(part) = self.parts.front_mut() {
            if count < part.len() {
                part.advance(count);
                return;
            }
            count -= part.len();
            self.parts.pop_front();
        }
    }
}
