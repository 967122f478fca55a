//! The queue for slow password hashes, and the threads that serve it.
//!
//! Hashing has its own threads, so a storm of logins takes only those threads' cores from connected
//! clients. Jobs run in order of arrival, but jobs from addresses with a recent failure come last.
//! Such jobs still get a share of the turns, so no address is locked out.

use std::{
    collections::{BTreeMap, HashSet},
    io,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use mainstem_env::Env;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// The maximum number of waiting jobs.
const JOBS_MAX: usize = 10_000;
/// The maximum total size of the passwords of waiting jobs.
const BYTES_MAX: usize = 32 << 20;
/// A failure counts for at least this long, and for at most twice as long.
const FAILURE_PERIOD: Duration = Duration::from_secs(30);
/// The maximum number of failed addresses in one period. Reaching it ends the period early.
const FAILED_ADDRESSES_MAX: usize = 50_000;
/// Every Nth turn goes to an address with failures, even while other jobs wait.
const SUSPECT_TURN: u64 = 8;

/// The queue of hash jobs. Cheap to clone.
#[derive(Clone)]
pub(super) struct HashQueue(Arc<HashQueueShared>);

struct HashQueueShared {
    env: Env,
    state: Mutex<HashJobs>,
    has_work: Notify,
    length: IntGauge,
    stop: CancellationToken,
}

/// The waiting jobs and their order, without I/O.
#[derive(Default)]
struct HashJobs {
    /// The jobs from addresses without a recent failure, by arrival number.
    ordinary: BTreeMap<u64, Job>,
    suspect: BTreeMap<u64, Job>,
    bytes: usize,
    last_number: u64,
    turns: u64,
    failures: Failures,
}

struct Job {
    address: IpAddr,
    bytes: usize,
    work: Box<dyn FnOnce() + Send>,
}

/// The addresses that failed in this period and in the one before.
#[derive(Default)]
struct Failures {
    period_began: Duration,
    current: HashSet<IpAddr>,
    previous: HashSet<IpAddr>,
}

/// Removes a job from the queue when its caller goes away.
struct Cancel<'a> {
    shared: &'a HashQueueShared,
    number: u64,
}

// === impl HashQueue ===

impl HashQueue {
    /// Starts `threads` threads, which end at `stop`. `length` follows the number of waiting jobs.
    pub(super) fn start(
        env: &Env,
        threads: usize,
        length: IntGauge,
        stop: &CancellationToken,
    ) -> io::Result<Self> {
        let shared = Arc::new(HashQueueShared {
            env: env.clone(),
            state: Mutex::default(),
            has_work: Notify::new(),
            length,
            stop: stop.clone(),
        });
        for number in 0..threads {
            let shared = shared.clone();
            let worker = async move {
                shared.stop.run_until_cancelled(shared.work()).await;
            };
            env.tasks.dedicated("auth", number, Box::pin(worker))?;
        }
        Ok(Self(shared))
    }

    /// Queues `work`, which holds `bytes` bytes, and returns its result. Returns `None` if the
    /// queue is full or the node stops.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        address: IpAddr,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let job = Job {
            address,
            bytes,
            // The client may have left.
            work: Box::new(move || drop(sender.send(work()))),
        };
        let shared = &*self.0;
        let number = shared.update(|state, now| state.push(job, now))?;
        let _cancel = Cancel { shared, number };
        shared.has_work.notify_one();
        shared.stop.run_until_cancelled(receiver).await?.ok()
    }

    pub(super) fn note_failure(&self, address: IpAddr) {
        self.0.update(|state, now| state.failures.add(address, now));
    }
}

// === impl HashQueueShared ===

impl HashQueueShared {
    fn update<T>(&self, change: impl FnOnce(&mut HashJobs, Duration) -> T) -> T {
        let now = self.env.now();
        let mut state = self.state.lock();
        let result = change(&mut state, now);
        self.length.set(state.len() as i64);
        result
    }

    async fn work(&self) {
        loop {
            match self.update(HashJobs::pop) {
                Some(job) => {
                    // Another thread may take the next job meanwhile.
                    self.has_work.notify_one();
                    (job.work)();
                    tokio::task::yield_now().await;
                }
                None => self.has_work.notified().await,
            }
        }
    }
}

impl Drop for Cancel<'_> {
    fn drop(&mut self) {
        self.shared.update(|state, _| state.remove(self.number));
    }
}

// === impl HashJobs ===

impl HashJobs {
    fn len(&self) -> usize {
        self.ordinary.len() + self.suspect.len()
    }

    /// Adds a job and returns its number, or `None` if the queue is full. In a full queue, an
    /// ordinary job displaces the newest suspect jobs.
    fn push(&mut self, job: Job, now: Duration) -> Option<u64> {
        let is_suspect = self.failures.contains(job.address, now);
        while self.len() >= JOBS_MAX || self.bytes + job.bytes > BYTES_MAX {
            let (newest, _) = self.suspect.last_key_value().filter(|_| !is_suspect)?;
            self.remove(*newest);
        }
        self.last_number += 1;
        self.bytes += job.bytes;
        let jobs = if is_suspect {
            &mut self.suspect
        } else {
            &mut self.ordinary
        };
        jobs.insert(self.last_number, job);
        Some(self.last_number)
    }

    fn pop(&mut self, now: Duration) -> Option<Job> {
        // A flood is queued before its first failure is known, so jobs are classified again here.
        while let Some(first) = self.ordinary.first_entry()
            && self.failures.contains(first.get().address, now)
        {
            let (number, job) = first.remove_entry();
            self.suspect.insert(number, job);
        }
        let ordinary = self.ordinary.keys().next();
        let suspect = self.suspect.keys().next();
        let number = if (self.turns + 1).is_multiple_of(SUSPECT_TURN) {
            *suspect.or(ordinary)?
        } else {
            *ordinary.or(suspect)?
        };
        self.turns += 1;
        self.remove(number)
    }

    fn remove(&mut self, number: u64) -> Option<Job> {
        let job = self.ordinary.remove(&number);
        let job = job.or_else(|| self.suspect.remove(&number))?;
        self.bytes -= job.bytes;
        Some(job)
    }
}

// === impl Failures ===

impl Failures {
    fn add(&mut self, address: IpAddr, now: Duration) {
        self.expire(now);
        self.current.insert(network_of(address));
    }

    fn contains(&mut self, address: IpAddr, now: Duration) -> bool {
        self.expire(now);
        let network = network_of(address);
        self.current.contains(&network) || self.previous.contains(&network)
    }

    fn expire(&mut self, now: Duration) {
        let age = now.saturating_sub(self.period_began);
        if age >= 2 * FAILURE_PERIOD {
            self.current.clear();
        }
        if age >= FAILURE_PERIOD || self.current.len() >= FAILED_ADDRESSES_MAX {
            self.previous = std::mem::take(&mut self.current);
            self.period_began = now;
        }
    }
}

/// The network by which failures are counted. One IPv6 host usually has a whole /64.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const GOOD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const BAD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const NOW: Duration = Duration::ZERO;

    fn job(address: IpAddr, bytes: usize) -> Job {
        let work = Box::new(|| ());
        Job {
            address,
            bytes,
            work,
        }
    }

    #[test]
    fn an_address_that_fails_goes_last_but_is_not_starved() {
        let mut state = HashJobs::default();
        for address in [[BAD; 3].as_slice(), &[GOOD; 9]].concat() {
            state.push(job(address, 1), NOW);
        }
        state.failures.add(BAD, NOW);
        let order: Vec<_> = std::iter::from_fn(|| Some(state.pop(NOW)?.address)).collect();
        assert_eq!(
            order,
            [[GOOD; 7].as_slice(), &[BAD, GOOD, GOOD, BAD, BAD]].concat()
        );
        assert_eq!(state.bytes, 0);
    }

    #[test]
    fn a_full_queue_makes_room_only_at_the_cost_of_addresses_that_fail() {
        let mut state = HashJobs::default();
        state.failures.add(BAD, NOW);
        state.push(job(BAD, 1), NOW);
        assert!((1..JOBS_MAX).all(|_| state.push(job(GOOD, 1), NOW).is_some()));
        assert!(state.push(job(BAD, 1), NOW).is_none());
        assert!(state.push(job(GOOD, 1), NOW).is_some());
        assert!(state.push(job(GOOD, 1), NOW).is_none());
        state.pop(NOW);
        assert!(state.push(job(GOOD, BYTES_MAX), NOW).is_none());
    }

    #[test]
    fn failures_expire_and_cover_an_ipv6_network() {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let mut failures = Failures::default();
        failures.add(address("2001:db8::1"), NOW);
        failures.add(address("::ffff:192.0.2.2"), NOW);
        assert!(failures.contains(address("2001:db8::2"), NOW));
        assert!(!failures.contains(address("2001:db8:0:1::1"), NOW));
        assert!(failures.contains(BAD, FAILURE_PERIOD) && !failures.contains(GOOD, FAILURE_PERIOD));
        assert!(!failures.contains(BAD, 2 * FAILURE_PERIOD));
    }

    #[tokio::test]
    async fn a_job_leaves_the_queue_with_its_client() {
        let (env, stop) = (Env::real(), CancellationToken::new());
        let length = IntGauge::new("length", "Jobs.").expect("a gauge");
        let queue = HashQueue::start(&env, 0, length.clone(), &stop).expect("no threads");
        let mut waiting = Box::pin(queue.run(GOOD, 1, || ()));
        assert!(env.timeout(Duration::ZERO, &mut waiting).await.is_err());
        assert_eq!(length.get(), 1);
        drop(waiting);
        assert_eq!(length.get(), 0);
        stop.cancel();
        assert_eq!(queue.run(GOOD, 1, || ()).await, None);
    }
}
