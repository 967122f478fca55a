//! Acknowledges the first part of a request at once, if its second part has not arrived.
//!
//! Over TLS, librdkafka writes a request for many partitions in several pieces. With Nagle's algorithm,
//! a later piece waits until the first is acknowledged, and the kernel delays that acknowledgement by
//! 40 ms in the hope of a response. Each Fetch would take that long.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use mainstem_env::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The frame reader's wish that the stream acknowledges its bytes if the next read has to wait.
#[derive(Clone, Default)]
pub(crate) struct AckWish(Arc<AtomicBool>);

/// A stream that follows an [`AckWish`].
pub(crate) struct PromptAcks {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) wish: AckWish,
}

impl AckWish {
    pub(crate) fn set(&self, is_wanted: bool) {
        self.0.store(is_wanted, Relaxed);
    }

    pub(crate) fn take(&self) -> bool {
        self.0.swap(false, Relaxed)
    }
}

impl AsyncRead for PromptAcks {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_pending()
            && self.wish.take()
            && let Some(tcp) = self.stream.tcp()
        {
            tcp.acknowledge_now();
        }
        read
    }
}

impl AsyncWrite for PromptAcks {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
