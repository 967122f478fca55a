//! The queue for slow password hashes, and the threads that serve it.
//!
//! Hashing has its own threads, so a storm of logins takes only those threads' cores from connected
//! clients. An [`AdmissionQueue`] decides the order of the jobs.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use mainstem_env::{AdmissionClass, AdmissionLoad, AdmissionQueue, Env};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// The maximum number of waiting jobs.
const JOBS_MAX: usize = 10_000;
/// The maximum total size of the passwords of waiting jobs.
const BYTES_MAX: usize = 32 << 20;

/// The queue of hash jobs. Cheap to clone.
#[derive(Clone)]
pub(super) struct HashQueue(Arc<HashQueueShared>);

struct HashQueueShared {
    env: Env,
    state: Mutex<HashJobs>,
    load: AdmissionLoad,
    has_work: Notify,
    length: IntGauge,
    stop: CancellationToken,
}

/// The waiting jobs and their size, without I/O.
struct HashJobs {
    waiting: AdmissionQueue<Job>,
    bytes: usize,
}

struct Job {
    bytes: usize,
    work: Box<dyn FnOnce() + Send>,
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
        let load = AdmissionLoad::default();
        let shared = Arc::new(HashQueueShared {
            env: env.clone(),
            state: Mutex::new(HashJobs::new(load.clone())),
            load,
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
    /// queue is full or the node stops. Work that has begun finishes even if the caller has left.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        class: AdmissionClass,
        address: IpAddr,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let job = Job {
            bytes,
            // The client may have left.
            work: Box::new(move || drop(sender.send(work()))),
        };
        let shared = &*self.0;
        let number = shared.update(|state, now| state.push(class, address, job, now))?;
        let _cancel = Cancel { shared, number };
        shared.has_work.notify_one();
        shared.stop.run_until_cancelled(receiver).await?.ok()
    }

    pub(super) fn note_failure(&self, address: IpAddr) {
        self.0.load.note_failure(address, self.0.env.now());
    }

    pub(super) fn load(&self) -> &AdmissionLoad {
        &self.0.load
    }
}

// === impl HashQueueShared ===

impl HashQueueShared {
    fn update<T>(&self, change: impl FnOnce(&mut HashJobs, Duration) -> T) -> T {
        let now = self.env.now();
        let mut state = self.state.lock();
        let result = change(&mut state, now);
        self.length.set(state.waiting.len() as i64);
        result
    }

    async fn work(&self) {
        loop {
            match self.update(HashJobs::pop) {
                Some(job) => {
                    // Another thread may take the next job meanwhile.
                    self.has_work.notify_one();
                    self.load.count_hash(job.work);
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
    fn new(load: AdmissionLoad) -> Self {
        let waiting = AdmissionQueue::new(load);
        Self { waiting, bytes: 0 }
    }

    /// Adds a job and returns its number, or `None` if the queue is full. In a full queue, a job
    /// displaces those with a weaker claim.
    fn push(
        &mut self,
        class: AdmissionClass,
        address: IpAddr,
        job: Job,
        now: Duration,
    ) -> Option<u64> {
        while self.waiting.len() >= JOBS_MAX || self.bytes + job.bytes > BYTES_MAX {
            self.bytes -= self.waiting.displace(class, address, now)?.bytes;
        }
        self.bytes += job.bytes;
        Some(self.waiting.push(class, address, job, now))
    }

    fn pop(&mut self, now: Duration) -> Option<Job> {
        let job = self.waiting.pop(now)?;
        self.bytes -= job.bytes;
        Some(job)
    }

    fn remove(&mut self, number: u64) {
        if let Some(job) = self.waiting.remove(number) {
            self.bytes -= job.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mainstem_env::AdmissionClass::{Admin, Client};

    use super::*;

    const GOOD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const BAD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const NOW: Duration = Duration::ZERO;

    fn is_queued(
        state: &mut HashJobs,
        class: AdmissionClass,
        address: IpAddr,
        bytes: usize,
    ) -> bool {
        let work = Box::new(|| ());
        state
            .push(class, address, Job { bytes, work }, NOW)
            .is_some()
    }

    #[test]
    fn a_full_queue_makes_room_only_at_the_cost_of_a_weaker_claim() {
        let mut state = HashJobs::new(AdmissionLoad::default());
        state.waiting.load.note_failure(BAD, NOW);
        assert!(is_queued(&mut state, Client, BAD, 1));
        assert!((1..JOBS_MAX).all(|_| is_queued(&mut state, Client, GOOD, 1)));
        assert!(!is_queued(&mut state, Client, BAD, 1));
        assert!(is_queued(&mut state, Client, GOOD, 1));
        assert!(!is_queued(&mut state, Client, GOOD, 1));
        assert!(is_queued(&mut state, Admin, GOOD, 1));
        state.pop(NOW);
        assert!(!is_queued(&mut state, Client, GOOD, BYTES_MAX));
        while state.pop(NOW).is_some() {}
        assert_eq!(state.bytes, 0);
    }

    #[tokio::test]
    async fn a_job_leaves_the_queue_with_its_client() {
        let (env, stop) = (Env::real(), CancellationToken::new());
        let length = IntGauge::new("length", "Jobs.").expect("a gauge");
        let queue = HashQueue::start(&env, 0, length.clone(), &stop).expect("no threads");
        let mut waiting = Box::pin(queue.run(Client, GOOD, 1, || ()));
        assert!(env.timeout(Duration::ZERO, &mut waiting).await.is_err());
        assert_eq!(length.get(), 1);
        drop(waiting);
        assert_eq!(length.get(), 0);
        stop.cancel();
        assert_eq!(queue.run(Client, GOOD, 1, || ()).await, None);
    }
}
