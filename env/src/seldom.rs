//! Skips the polling of a rarely ready future until that future's waker has been woken.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

/// Spares a task from polling, at each wake-up, futures that complete only once. Polling a
/// cancellation token or a notifier takes locks that many tasks share.
#[derive(Default)]
pub struct Seldom(Option<Arc<Signal>>);

struct Signal {
    is_raised: AtomicBool,
    task: Waker,
}

// === impl Seldom ===

impl Seldom {
    /// Calls `poll` the first time, and again only after the waker that `poll` received has been
    /// woken. Returns `None` if `poll` was skipped.
    pub fn poll<T>(
        &mut self,
        context: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> T,
    ) -> Option<T> {
        // `will_wake` would also compare the addresses of vtables, and one task can have several
        // vtables.
        self.0
            .take_if(|signal| signal.task.data() != context.waker().data());
        let signal = self.0.get_or_insert_with(|| {
            Arc::new(Signal {
                is_raised: AtomicBool::new(true),
                task: context.waker().clone(),
            })
        });
        if !signal.is_raised.load(Ordering::Acquire) {
            return None;
        }
        signal.is_raised.swap(false, Ordering::AcqRel);
        Some(poll(&mut Context::from_waker(&signal.clone().into())))
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_raised.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_polls_at_first_after_a_wake_up_and_for_another_task() {
        let task = |is_raised| {
            let (is_raised, task) = (AtomicBool::new(is_raised), Waker::noop().clone());
            Arc::new(Signal { is_raised, task })
        };
        let (first, mut seldom) = (task(false), Seldom::default());
        let mut poll =
            |task: &Waker| seldom.poll(&Context::from_waker(task), |it| it.waker().clone());
        let waker = first.clone().into();
        let own = poll(&waker).expect("the first poll");
        assert!(poll(&waker).is_none());
        own.wake();
        assert!(first.is_raised.load(Ordering::Acquire));
        assert!(poll(&waker).is_some());
        assert!(poll(&waker).is_none());
        assert!(poll(&task(false).into()).is_some());
    }
}
