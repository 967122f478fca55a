//! Reads of many quiet sockets in passes.
//!
//! Waking a thread for one packet costs more than serving the packet. So a socket whose data comes seldom leaves
//! the runtime's event queue for the pacer's. While few such packets come, each wakes the pacer at once. Under load
//! nothing waits for that queue: the pacer empties it once in each period.
//!
//! ```text
//! runtime's epoll ── gate (epoll) ── sockets (epoll) ── quiet sockets
//!                              closed under load
//! ```
//!
//! The gate exists because the runtime cannot mute a registration, and registering `sockets` anew visits them all.

use std::{
    io,
    mem::MaybeUninit,
    net::TcpStream,
    os::fd::OwnedFd,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use rustix::event::{
    Timespec,
    epoll::{self, CreateFlags, Event, EventData, EventFlags},
};
use slab::Slab;
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::oneshot,
};

use crate::{Env, Unfinished, UnfinishedWork};

/// This many packets within a period begin the passes.
const BUSY_PACKETS: usize = 4;
/// Events that one system call takes.
const EVENTS_MAX: usize = 1024;
/// How long [`Pacer::catch_up`] waits for a connection, which may not be reading.
const HANDLING_WAIT: Duration = Duration::from_millis(500);

/// Paces the reads of the streams that are [given to it](crate::Stream::pace). Its task ends with its last clone.
#[derive(Clone)]
pub struct Pacer {
    queue: Arc<Queue>,
    _alive: Arc<oneshot::Sender<()>>,
}

struct Queue {
    env: Env,
    /// The sockets that have closed, or that [`Pacer::catch_up`] has found readable, until that is handled.
    unhandled: Unfinished,
    sockets: OwnedFd,
    /// Held from taking events until their sockets know of them.
    slots: Mutex<Slab<Arc<Mutex<Slot>>>>,
}

#[derive(Default)]
struct Slot {
    readiness: Readiness,
    reader: Option<Waker>,
    /// Dropped when the reader has read all and asks for more, or with the socket.
    unhandled: Option<Box<UnfinishedWork>>,
}

/// What has happened to a socket since it was last read.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readiness {
    #[default]
    Nothing,
    Data,
    /// No event follows, so it is read until it ends.
    Closed,
}

/// The place of a socket in a pacer's queue.
pub(super) struct Registration {
    queue: Arc<Queue>,
    key: usize,
    slot: Arc<Mutex<Slot>>,
}

// === impl Pacer ===

impl Pacer {
    pub(super) fn start(env: &Env, period: Duration) -> io::Result<Self> {
        let queue = Arc::new(Queue {
            env: env.clone(),
            unhandled: Unfinished::default(),
            sockets: epoll::create(CreateFlags::CLOEXEC)?,
            slots: Mutex::default(),
        });
        let gate = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&gate, &queue.sockets, EventData::new_u64(0), EventFlags::IN)?;
        #[expect(
            deprecated,
            reason = "its successor is unsafe; an owned descriptor stays open"
        )]
        let gate = AsyncFd::with_interest(gate, Interest::READABLE)?;
        let (alive, dropped) = oneshot::channel();
        let (own, own_env) = (queue.clone(), env.clone());
        env.spawn("pacer", async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = own.run(&own_env, &gate, period) => {}
            }
        });
        Ok(Self {
            queue,
            _alive: Arc::new(alive),
        })
    }

    /// Begins a pass now. When it returns, a read of any paced stream finds what has arrived.
    pub fn pass(&self) {
        self.queue.wake_readers();
    }

    /// Begins a pass, and waits until the connections have handled what it finds, and the ends that earlier
    /// passes have found. So a packet of another socket does not overtake them.
    pub async fn catch_up(&self) {
        self.queue.wake_and_track(Readiness::Data);
        self.queue.unhandled.wait(&self.queue.env).await;
    }

    pub(super) fn register(&self, socket: &TcpStream) -> io::Result<Registration> {
        let slot = Arc::<Mutex<Slot>>::default();
        let registration = Registration {
            queue: self.queue.clone(),
            key: self.queue.slots.lock().insert(slot.clone()),
            slot,
        };
        let key = EventData::new_u64(registration.key as u64);
        let flags = EventFlags::IN | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.queue.sockets, socket, key, flags)?;
        Ok(registration)
    }
}

// === impl Queue ===

impl Queue {
    /// Ends only with the runtime.
    async fn run(&self, env: &Env, gate: &AsyncFd<OwnedFd>, period: Duration) {
        let set_gate = |flags| {
            epoll::modify(gate, &self.sockets, EventData::new_u64(0), flags)
                .expect("changing a registration takes no resource");
        };
        loop {
            let (mut since, mut packets) = (env.now(), self.wake_readers());
            while packets < BUSY_PACKETS {
                let Ok(mut ready) = gate.readable().await else {
                    return;
                };
                ready.clear_ready();
                let now = env.now();
                if now >= since + period {
                    (since, packets) = (now, 0);
                }
                packets += self.wake_readers();
            }
            set_gate(EventFlags::empty());
            let mut due = env.now();
            while packets > 0 {
                let now = env.now();
                due = now.max(due + period);
                env.sleep(due - now).await;
                packets = self.wake_readers();
            }
            set_gate(EventFlags::IN);
        }
    }

    /// Returns how many sockets had an event.
    fn wake_readers(&self) -> usize {
        self.wake_and_track(Readiness::Closed)
    }

    /// As [`Queue::wake_readers`]. The sockets with at least the readiness `tracked` count as unhandled.
    fn wake_and_track(&self, tracked: Readiness) -> usize {
        let slots = self.slots.lock();
        if slots.is_empty() {
            return 0;
        }
        let mut buffer = [MaybeUninit::<Event>::uninit(); EVENTS_MAX];
        let mut count = 0;
        loop {
            let at_once = Timespec::default();
            // Without a timeout it is not interrupted.
            let (events, _) = epoll::wait(&self.sockets, &mut buffer[..], Some(&at_once))
                .expect("the queue is open");
            let is_last = events.len() < EVENTS_MAX;
            count += events.len();
            for &Event { flags, data, .. } in &*events {
                // The key may have passed to another socket, which then reads once in vain.
                let Some(slot) = slots.get(data.u64() as usize) else {
                    continue;
                };
                let mut slot = slot.lock();
                slot.readiness = slot.readiness.max(match flags == EventFlags::IN {
                    true => Readiness::Data,
                    false => Readiness::Closed,
                });
                if slot.readiness >= tracked && slot.unhandled.is_none() {
                    let work = self.unhandled.begin(self.env.now() + HANDLING_WAIT);
                    slot.unhandled = Some(Box::new(work));
                }
                if let Some(reader) = &slot.reader {
                    reader.wake_by_ref();
                }
            }
            if is_last {
                return count;
            }
        }
    }
}

// === impl Registration ===

impl Registration {
    /// Takes what has happened. The caller gives it back unless it has read all.
    pub(super) fn poll_take(&self, context: &Context<'_>) -> Poll<Readiness> {
        let mut slot = self.slot.lock();
        if slot.readiness > Readiness::Nothing {
            return Poll::Ready(std::mem::take(&mut slot.readiness));
        }
        slot.unhandled = None;
        match &mut slot.reader {
            Some(reader) => reader.clone_from(context.waker()),
            None => slot.reader = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    pub(super) fn give_back(&self, readiness: Readiness) {
        let mut slot = self.slot.lock();
        slot.readiness = slot.readiness.max(readiness);
    }

    /// For a socket that stays open. Closing one removes it too.
    pub(super) fn remove(self, socket: &TcpStream) -> io::Result<()> {
        Ok(epoll::delete(&self.queue.sockets, socket)?)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.queue.slots.lock().remove(self.key);
    }
}
