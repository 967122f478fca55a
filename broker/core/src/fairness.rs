//! Keeps one client's work from holding up the others.
//!
//! Work in proportion to a client's bytes runs either on the client's task, which is then charged
//! for it and yields, or in a [`Lane`], off the async workers.

use std::{num::NonZero, sync::Arc};

use mainstem_env::Env;
pub(crate) use mainstem_env::{TURN_BYTES, charge_work};
use tokio::sync::Semaphore;

/// Runs CPU-bound jobs in the order of their arrival, at most one per core. That bounds their
/// memory too, and leaves the blocking pool to reads of the log.
pub(crate) struct Lane {
    name: &'static str,
    places: Arc<Semaphore>,
}

// === impl Lane ===

impl Lane {
    pub(crate) fn new(name: &'static str) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            name,
            places: Arc::new(Semaphore::new(cores)),
        }
    }

    /// `None` if the node stops.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        env: &Env,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let place = self.places.clone().acquire_owned().await.ok()?;
        // The job holds the place: it goes on if its client is gone.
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
        let (env, lane) = (Env::real(), Lane::new("test"));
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
