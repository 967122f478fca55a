//! Reads many quiet sockets in periodic passes.
//!
//! Waking a thread for one packet costs more than serving the packet. So a socket that rarely
//! receives data moves from the runtime's event queue to the pacer's. While such packets are few,
//! each packet wakes the pacer at once. Under load no thread waits on that queue, and the pacer
//! empties the queue once in each period.
//!
//! A pacer that [follows the load](Pacer::follow_load) runs passes only while the
//! node is busy, and fits its period to the rate of the packets.
//!
//! ```text
//! runtime's epoll ── gate (epoll) ── sockets (epoll) ── quiet sockets
//!                              closed under load
//! ```
//!
//! The gate exists because the runtime cannot mute a registration, and registering `sockets` again
//! would visit every socket.

use std::{
    io,
    mem::MaybeUninit,
    net::TcpStream,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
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
    sync::{Notify, oneshot},
};

use super::{pass_period::PassPeriod, pass_schedule::PassSchedule};
use crate::{Env, Unfinished, UnfinishedWork};

/// The number of packets within one period at which periodic passes begin.
const BUSY_PACKETS: usize = 4;
/// The maximum number of events that one system call returns.
const EVENTS_MAX: usize = 1024;
/// The longest time that [`Pacer::catch_up`] waits for a connection, which may not be reading.
const HANDLING_WAIT: Duration = Duration::from_millis(500);

/// Paces the reads of the streams that are [registered](crate::Stream::pace) with this pacer. The
/// pacer's task ends when the last clone is dropped.
#[derive(Clone)]
pub struct Pacer {
    queue: Arc<PacerQueue>,
    _alive: Arc<oneshot::Sender<()>>,
}

struct PacerQueue {
    env: Env,
    /// The period that the pacer has started with.
    period: Duration,
    /// True after [`Pacer::follow_load`].
    follows_load: AtomicBool,
    /// The factor of [`Pacer::stretch`].
    stretch: AtomicU32,
    /// The period of the passes. `None` while each packet is read at once.
    busy_period: Mutex<Option<Duration>>,
    /// The sockets that have closed, or that [`Pacer::catch_up`] has found readable, and whose
    /// connections have not handled the event yet.
    unhandled: Unfinished,
    sockets: OwnedFd,
    /// Notified by [`Pacer::prompt`].
    prompted: Notify,
    /// Notified by each periodic pass.
    passed: Notify,
    /// The state of each socket. The lock is held from taking events until every affected slot is
    /// updated.
    slots: Mutex<Slab<Arc<Mutex<PacedSocket>>>>,
}

#[derive(Default)]
struct PacedSocket {
    readiness: Readiness,
    reader: Option<Waker>,
    /// The socket's entry in [`PacerQueue::unhandled`]. The entry is dropped when the reader has read
    /// everything and polls again, or with the socket.
    unhandled: Option<Box<UnfinishedWork>>,
}

/// The events of a socket since the last read.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Readiness {
    #[default]
    Nothing,
    Data,
    /// The socket has closed. No further event follows, so the reader must read to the end.
    Closed,
}

/// A socket's entry in a pacer's queue.
pub(super) struct PacerRegistration {
    queue: Arc<PacerQueue>,
    key: usize,
    slot: Arc<Mutex<PacedSocket>>,
}

// === impl Pacer ===

impl Pacer {
    pub(super) fn start(env: &Env, period: Duration) -> io::Result<Self> {
        let queue = Arc::new(PacerQueue {
            env: env.clone(),
            period,
            follows_load: AtomicBool::new(false),
            stretch: AtomicU32::new(1),
            busy_period: Mutex::new(None),
            unhandled: Unfinished::default(),
            sockets: epoll::create(CreateFlags::CLOEXEC)?,
            prompted: Notify::new(),
            passed: Notify::new(),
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
        let own = queue.clone();
        let own_env = env.clone();
        env.spawn("pacer", async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = own.run(&own_env, &gate) => {}
            }
        });

        Ok(Self {
            queue,
            _alive: Arc::new(alive),
        })
    }

    /// Returns the period of the passes, or `None` while each packet is read at once.
    pub fn busy_period(&self) -> Option<Duration> {
        *self.queue.busy_period.lock()
    }

    /// Limits pacing to the times when the node is [busy](Env::cpu_load). The period that the pacer
    /// has started with becomes the longest one, before any stretch.
    pub fn follow_load(&self) {
        self.queue.follows_load.store(true, Relaxed);
    }

    /// Multiplies the period by `factor`. A pacer that follows the load does so only while the node
    /// is very busy.
    pub fn stretch(&self, factor: u32) {
        self.queue.stretch.store(factor.max(1), Relaxed);
    }

    /// Waits until the next periodic pass has woken its readers.
    pub async fn next_pass(&self) {
        self.queue.passed.notified().await;
    }

    /// Runs a pass now. Afterwards, a read of any paced stream finds the data that has arrived.
    pub fn pass(&self) {
        self.queue.wake_readers();
    }

    /// Starts the next periodic pass now if it is nearly due. Call this at an event that wakes the
    /// node once in each period, so that the passes share that wake-up.
    pub fn prompt(&self) {
        self.queue.prompted.notify_waiters();
    }

    /// Runs a pass, and waits until the connections have handled the pass's events, and the closes
    /// that earlier passes have found. So a packet of another socket does not overtake those
    /// events.
    pub async fn catch_up(&self) {
        self.queue.wake_and_track(Readiness::Data);
        self.queue.unhandled.wait(&self.queue.env).await;
    }

    pub(super) fn register(&self, socket: &TcpStream) -> io::Result<PacerRegistration> {
        let slot = Arc::<Mutex<PacedSocket>>::default();
        let registration = PacerRegistration {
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

// === impl PacerQueue ===

impl PacerQueue {
    /// Returns the period that passes would have now, or `None` if the node has CPU to spare.
    fn period(&self, fitted: &PassPeriod) -> Option<Duration> {
        let stretch = self.stretch.load(Relaxed);
        if self.follows_load.load(Relaxed) {
            fitted.at(self.env.cpu_load(), stretch)
        } else {
            Some(self.period * stretch)
        }
    }

    /// Runs the pacer's task, which ends only with the runtime.
    async fn run(&self, env: &Env, gate: &AsyncFd<OwnedFd>) {
        let set_gate = |flags| {
            epoll::modify(gate, &self.sockets, EventData::new_u64(0), flags)
                .expect("changing a registration takes no resource");
        };
        let mut fitted = PassPeriod::new(self.period, env.now());
        while let Some(period) = self.read_at_once(env, gate, &mut fitted).await {
            set_gate(EventFlags::empty());
            env.tasks.set_rounds(true);
            self.run_passes(env, period, &mut fitted).await;
            env.tasks.set_rounds(false);
            *self.busy_period.lock() = None;
            set_gate(EventFlags::IN);
        }
    }

    /// Wakes the reader of each packet at once until passes are due, and returns their period.
    /// Returns `None` if the runtime has ended.
    async fn read_at_once(
        &self,
        env: &Env,
        gate: &AsyncFd<OwnedFd>,
        fitted: &mut PassPeriod,
    ) -> Option<Duration> {
        let mut since = env.now();
        let mut packets = 0;
        loop {
            let now = env.now();
            let found = self.wake_readers();
            fitted.count(found, now);

            if let Some(period) = self.period(fitted) {
                if now >= since + period {
                    (since, packets) = (now, 0);
                }
                packets += found;
                if packets >= BUSY_PACKETS {
                    return Some(period);
                }
            }

            gate.readable().await.ok()?.clear_ready();
        }
    }

    /// Runs a pass in each period, until a period has no packet or the node has CPU to spare.
    async fn run_passes(&self, env: &Env, first_period: Duration, fitted: &mut PassPeriod) {
        let sleep_until = |at: Duration| env.sleep(at.saturating_sub(env.now()));
        let mut schedule = PassSchedule::new(first_period, env.now());
        let mut timer = sleep_until(schedule.due());
        while let Some(period) = self.period(fitted) {
            *self.busy_period.lock() = Some(period);
            schedule.set_period(period);

            // Tokio wakes its driver for each new timer that is the earliest. The timer of the
            // following pass is polled, and so registered, while an earlier one exists.
            let following_due = schedule.due() + period;
            let mut following = sleep_until(following_due);
            let is_prompted = tokio::select! {
                biased;
                () = self.prompted.notified() => true,
                () = &mut timer => false,
                () = &mut following => false,
            };

            let starts_pass = if is_prompted {
                schedule.prompt(env.now())
            } else {
                schedule.expire(env.now());
                true
            };
            if starts_pass {
                let packets = self.wake_readers();
                self.passed.notify_waiters();
                let now = env.now();
                fitted.count(packets, now);
                if schedule.ends_after(packets, now) {
                    return;
                }
            }

            timer = if schedule.due() == following_due {
                following
            } else {
                sleep_until(schedule.due())
            };
        }
    }

    /// Wakes the readers of the sockets with an event, and returns the number of those sockets.
    fn wake_readers(&self) -> usize {
        self.wake_and_track(Readiness::Closed)
    }

    /// Like [`PacerQueue::wake_readers`]. The sockets with at least the readiness `tracked` count as
    /// unhandled.
    fn wake_and_track(&self, tracked: Readiness) -> usize {
        let slots = self.slots.lock();
        if slots.is_empty() {
            return 0;
        }

        let mut buffer = [MaybeUninit::<Event>::uninit(); EVENTS_MAX];
        let mut count = 0;
        loop {
            let at_once = Timespec::default();
            // A wait with a zero timeout is never interrupted.
            let (events, _) = epoll::wait(&self.sockets, &mut buffer[..], Some(&at_once))
                .expect("the queue is open");
            let is_last = events.len() < EVENTS_MAX;
            count += events.len();

            for &Event { flags, data, .. } in &*events {
                // The key may have been reused for another socket, which then makes one needless
                // read.
                let Some(slot) = slots.get(data.u64() as usize) else {
                    continue;
                };
                let mut slot = slot.lock();
                slot.readiness = slot.readiness.max(if flags == EventFlags::IN {
                    Readiness::Data
                } else {
                    Readiness::Closed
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

// === impl PacerRegistration ===

impl PacerRegistration {
    /// Takes the socket's readiness. The caller must give the readiness back unless the caller has
    /// read all data.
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

    /// Removes a socket that stays open from the pacer. Closing a socket removes the socket
    /// automatically.
    pub(super) fn remove(self, socket: &TcpStream) -> io::Result<()> {
        Ok(epoll::delete(&self.queue.sockets, socket)?)
    }
}

impl Drop for PacerRegistration {
    fn drop(&mut self) {
        self.queue.slots.lock().remove(self.key);
    }
}
