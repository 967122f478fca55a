//! The thread that writes log lines, so that an unread standard error cannot stop the node.
//!
//! A caller waits until the line is written, so the log is complete when the process is killed. If
//! a write takes too long, callers stop waiting until the queue has drained, and lines beyond the
//! queue's size are dropped and counted.

use std::{io, sync::Arc, time::Duration};

use mainstem_config::LogFormat;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::format;

/// The maximum size of the lines that wait for a blocked output.
pub(super) const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The longest time that a caller waits for a line to be written.
const WRITE_WAIT: Duration = Duration::from_millis(200);
/// The longest time that the end of the process waits for the last lines.
const FLUSH_WAIT: Duration = Duration::from_secs(2);

/// A handle to the writer thread, which lives as long as the process. Cheap to clone.
#[derive(Clone)]
pub(super) struct LogWriter(Arc<LogOutput>);

#[derive(Default)]
struct LogOutput {
    queue: Mutex<LineQueue>,
    filled: Condvar,
    written: Condvar,
}

#[derive(Default)]
struct LineQueue {
    text: String,
    /// The number of submitted lines. `done` counts the lines that the thread has written or
    /// dropped.
    received: u64,
    done: u64,
    dropped: u64,
    is_blocked: bool,
}

// === impl LogWriter ===

impl LogWriter {
    pub(super) fn start(
        out: impl io::Write + Send + 'static,
        format: LogFormat,
    ) -> io::Result<Self> {
        let shared = Arc::<LogOutput>::default();
        let writer = Self(shared.clone());
        let thread = std::thread::Builder::new().name("log-writer".to_owned());
        thread.spawn(move || shared.run(out, format))?;
        Ok(writer)
    }

    pub(super) fn write(&self, line: &str) {
        let mut queue = self.0.queue.lock();
        queue.received += 1;
        if queue.text.len() + line.len() > QUEUE_BYTES_MAX {
            queue.dropped += 1;
        } else {
            queue.text.push_str(line);
        }
        self.0.filled.notify_one();
        if !queue.is_blocked && !self.0.wait(&mut queue, WRITE_WAIT) {
            queue.is_blocked = true;
        }
    }

    /// Waits for all lines so far. Returns whether the lines were written in time.
    pub(super) fn flush(&self) -> bool {
        self.0.wait(&mut self.0.queue.lock(), FLUSH_WAIT)
    }
}

// === impl LogOutput ===

impl LogOutput {
    fn wait(&self, queue: &mut MutexGuard<'_, LineQueue>, limit: Duration) -> bool {
        let wanted = queue.received;
        self.written
            .wait_while_for(queue, |queue| queue.done < wanted, limit);
        queue.done >= wanted
    }

    fn run(&self, mut out: impl io::Write, format: LogFormat) {
        let mut queue = self.queue.lock();
        loop {
            if queue.done == queue.received {
                queue.is_blocked = false;
                self.filled.wait(&mut queue);
                continue;
            }
            let mut text = std::mem::take(&mut queue.text);
            let received = queue.received;
            if queue.dropped > 0 {
                text.push_str(&format::dropped(format, std::mem::take(&mut queue.dropped)));
            }
            // There is nowhere to report a failure.
            let _ = MutexGuard::unlocked(&mut queue, || out.write_all(text.as_bytes()));
            queue.done = received;
            self.written.notify_all();
        }
    }
}
