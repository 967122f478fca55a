//! The writing half of a connection: responses leave in the order of their requests.

use std::time::Duration;

use mainstem_env::{BoxFuture, Timer};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::mpsc,
};

use super::{Answer, ConnectionState, End, Outcome, QueuedResponse};
use crate::{chain::Chain, frame::FrameError, memory::RequestMemory, record_memory::RecordMemory};

/// Responses are gathered up to this size before they are written.
const GATHER_BYTES_MAX: usize = 256 << 10;
/// The longest wait for a client to accept the end of a TLS stream.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);

/// Writes responses until the queue is closed. An error is the reason why writing ended before
/// reading.
pub(super) async fn write_responses<W: AsyncWrite + Unpin>(
    shared: &ConnectionState,
    mut output: W,
    mut queue: mpsc::Receiver<QueuedResponse>,
) -> Result<(), End> {
    let env = &shared.context.env;
    let mut gathered = Gathered::default();
    while let Some(first) = queue.recv().await {
        let mut next = Some(first);
        let mut end = None;
        while let Some(waiting) = next.take() {
            let outcome = match waiting.served.answer {
                Answer::Ready(outcome) => outcome,
                Answer::Pending(mut future) => {
                    // Ready responses are flushed instead of waiting behind a pending one.
                    match poll_once(&mut future).await {
                        Some(outcome) => outcome,
                        None => {
                            gathered.flush(shared, &mut output).await?;
                            future.await
                        }
                    }
                }
            };

            let elapsed = env.now().saturating_sub(waiting.began);
            shared.context.metrics.finished(waiting.api, elapsed);
            gathered.held.push((waiting.memory, waiting.served.lease));
            match outcome {
                Outcome::Send(chain) => gathered.chain.append(chain),
                Outcome::Silent => {}
                Outcome::Close(why) => end = Some(why),
            }

            if end.is_none() && gathered.chain.len() < GATHER_BYTES_MAX {
                next = queue.try_recv().ok();
            }
        }

        let flushed = gathered.flush(shared, &mut output).await;
        end.map_or(flushed, Err)?;
    }

    // The reader is done and everything is written. The peer may be gone already.
    let _ = env.timeout(SHUTDOWN_MAX, output.shutdown()).await;
    Ok(())
}

/// Responses that are ready to be written, with their memory reservations.
#[derive(Default)]
struct Gathered {
    chain: Chain,
    timer: Timer,
    held: Vec<(RequestMemory, Option<RecordMemory>)>,
}

impl Gathered {
    async fn flush<W: AsyncWrite + Unpin>(
        &mut self,
        shared: &ConnectionState,
        output: &mut W,
    ) -> Result<(), End> {
        let written = self
            .chain
            .write(&shared.context.env, &mut self.timer, output)
            .await;
        let bytes = self.held.iter().map(|(memory, _)| memory.bytes()).sum();
        shared.in_flight.remove(self.held.len(), bytes);
        self.held.clear();
        written.map_err(|error| match error.kind() {
            std::io::ErrorKind::TimedOut => End::Unread,
            _ => FrameError::Io(error).into(),
        })
    }
}

/// Polls a future once, and returns the output if the future is ready.
async fn poll_once<T>(future: &mut BoxFuture<'static, T>) -> Option<T> {
    std::future::poll_fn(|context| match future.as_mut().poll(context) {
        std::task::Poll::Ready(output) => std::task::Poll::Ready(Some(output)),
        std::task::Poll::Pending => std::task::Poll::Ready(None),
    })
    .await
}
