//! One timer for a deadline that keeps moving.

use std::{
    future::poll_fn,
    pin::pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use crate::{BoxFuture, Elapsed, Env};

/// A timer for one deadline after another, such as the deadlines of a connection's reads. The timer
/// keeps the running sleep unless that sleep would fire too late, so postponing a deadline costs
/// nothing.
#[derive(Default)]
pub struct Timer {
    running: Option<RunningSleep>,
}

struct RunningSleep {
    fires_at: Duration,
    sleep: BoxFuture<'static, ()>,
    /// False if the last poll found the task's budget used up, and so may not have left its waker.
    has_waker: bool,
}

// === impl Timer ===

impl Timer {
    /// Runs `future`, and fails once the future has been pending for `limit`. A future that is
    /// ready at once causes no clock read.
    pub async fn timeout<F: Future>(
        &mut self,
        env: &Env,
        limit: Duration,
        future: F,
    ) -> Result<F::Output, Elapsed> {
        let mut future = pin!(future);
        let mut deadline = None;
        poll_fn(|context| {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(Ok(output));
            }
            let deadline = *deadline.get_or_insert_with(|| env.now().saturating_add(limit));
            ready!(self.poll_until(env, deadline, context));
            Poll::Ready(Err(Elapsed))
        })
        .await
    }

    /// Drops the running sleep, which frees the timer's memory.
    pub fn cancel(&mut self) {
        self.running = None;
    }

    /// Whether the timer holds a sleep.
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the task that last polled the timer will be woken after `now` and by `deadline`. That
    /// task need not poll the timer now.
    #[inline]
    pub fn will_wake(&self, now: Duration, deadline: Duration) -> bool {
        self.running.as_ref().is_some_and(|running| {
            running.has_waker && now < running.fires_at && running.fires_at <= deadline
        })
    }

    /// Returns `Ready` when the monotonic clock has reached `deadline`.
    pub fn poll_until(
        &mut self,
        env: &Env,
        deadline: Duration,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        self.running.take_if(|running| running.fires_at > deadline);
        loop {
            let running = self.running.get_or_insert_with(|| RunningSleep {
                fires_at: deadline,
                sleep: env.sleep(deadline.saturating_sub(env.now())),
                has_waker: false,
            });
            running.has_waker = tokio::task::coop::has_budget_remaining();
            ready!(running.sleep.as_mut().poll(context));
            let is_due = running.fires_at == deadline;
            self.running = None;
            if is_due {
                return Poll::Ready(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        sync::{
            Arc,
            atomic::{AtomicU64, Ordering::Relaxed},
        },
        task::Waker,
    };

    use super::*;

    /// A clock that the test sets, and that counts its timers.
    #[derive(Default)]
    struct Manual {
        seconds: Arc<AtomicU64>,
        timers: AtomicU64,
    }

    impl crate::Clock for Manual {
        fn now(&self) -> Duration {
            Duration::from_secs(self.seconds.load(Relaxed))
        }

        fn wall_ms(&self) -> i64 {
            0
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.timers.fetch_add(1, Relaxed);
            let (seconds, end) = (self.seconds.clone(), (self.now() + duration).as_secs());
            Box::pin(poll_fn(move |_| {
                if seconds.load(Relaxed) >= end {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            }))
        }
    }

    #[tokio::test]
    async fn a_timer_needs_no_poll_only_while_it_has_the_waker_and_fires_in_time() {
        let (env, hour) = (Env::real(), Duration::from_secs(3600));
        let mut context = Context::from_waker(Waker::noop());
        let mut timer = Timer::default();
        assert!(!timer.will_wake(Duration::ZERO, hour));

        while tokio::task::coop::has_budget_remaining() {
            tokio::task::coop::consume_budget().await;
        }
        assert!(timer.poll_until(&env, hour, &mut context).is_pending());
        assert!(!timer.will_wake(Duration::ZERO, hour));

        tokio::task::yield_now().await;
        assert!(timer.poll_until(&env, hour, &mut context).is_pending());
        assert!(timer.will_wake(Duration::ZERO, 2 * hour));
        assert!(!timer.will_wake(Duration::ZERO, hour / 2));
        assert!(!timer.will_wake(hour, 2 * hour));
    }

    #[test]
    fn waits_share_a_timer_and_each_ends_at_its_own_deadline() {
        let clock = Arc::new(Manual::default());
        let env = Env {
            clock: clock.clone(),
            ..Env::real()
        };
        let mut timer = Timer::default();
        // Whether a wait with this limit times out within so many seconds.
        let mut times_out = |limit: u64, within: u64| {
            let limit = Duration::from_secs(limit);
            let mut wait = pin!(timer.timeout(&env, limit, pending::<()>()));
            let mut context = Context::from_waker(Waker::noop());
            (0..=within).any(|second| {
                clock.seconds.fetch_add(second.min(1), Relaxed);
                wait.as_mut().poll(&mut context).is_ready()
            })
        };
        assert!((0..9).all(|_| !times_out(10, 1)));
        assert_eq!(clock.timers.load(Relaxed), 1);
        assert!(!times_out(10, 9), "the first wait's deadline has passed");
        assert!(times_out(10, 10));
        assert!(!times_out(600, 1));
        assert!(times_out(3, 3), "a longer timer was running");
    }
}
