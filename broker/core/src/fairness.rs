//! Keeps one client's work from delaying other clients.
//!
//! Work that grows with a client's bytes runs in one of two places. On the client's task, the work
//! is charged to the task, which then yields. In a [`CpuJobQueue`], the work runs off the async workers.

use std::sync::Arc;

use mainstem_env::Env;
pub(crate) use mainstem_env::{TURN_BYTES, charge_work};
use tokio::sync::Semaphore;

/// Runs CPU-bound jobs in order of arrival, at most one per core. The limit also bounds the jobs'
/// memory, and leaves the blocking pool to reads of the log.
pub(crate) struct CpuJobQueue {
    name: &'static str,
    places: Arc<Semaphore>,
}

// === impl CpuJobQueue ===

impl CpuJobQueue {
    pub(crate) fn new(name: &'static str) -> Self {
        let cores = mainstem_env::core_count().get();
        Self {
            name,
            places: Arc::new(Semaphore::new(cores)),
        }
    }

    /// Waits for a free core, runs `job` and returns the result. Returns `None` if the node stops.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        env: &Env,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let place = self.places.clone().acquire_owned().await.ok()?;
        // The job owns the permit, because the job continues after the client has disconnected.
        let job = move || {
            let _place = place;
            job()
        };
        env.blocking(self.name, job).await
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::mpsc,
        task::{Context, Waker},
    };

    use super::*;

    #[tokio::test]
    async fn job_keeps_its_place_after_its_caller_is_gone() {
        let (env, lane) = (Env::real(), CpuJobQueue::new("test"));
        let places = lane.places.available_permits();
        let (release, held) = mpsc::channel::<()>();
        let mut running = Box::pin(lane.run(&env, move || held.recv()));
        let mut context = Context::from_waker(Waker::noop());
        assert!(running.as_mut().poll(&mut context).is_pending());
        drop(running);
        assert_eq!(lane.places.available_permits(), places - 1);
        drop(release);
        let all = lane.places.acquire_many(places as u32).await;
        assert!(all.is_ok());
    }
}
