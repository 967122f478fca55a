//! The spawning of tasks.

use std::io;

use crate::{BoxFuture, CpuLoad, Memory};

/// Starts asynchronous tasks and blocking work.
pub trait Tasks: Send + Sync {
    /// Starts an asynchronous task.
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>);
    /// Runs blocking work on a thread that stalls no asynchronous task.
    fn blocking(&self, name: &'static str, work: Box<dyn FnOnce() + Send>);
    /// Starts a long-lived task that may block. The task gets a dedicated OS thread, which ends
    /// with the task, so the task neither stalls nor is stalled by other tasks. `number`
    /// distinguishes tasks with the same name.
    ///
    /// In the simulation, which has no threads, the task is spawned like any other.
    ///
    /// # Errors
    /// Fails if the operating system provides no thread. The task was then not started.
    fn dedicated(
        &self,
        name: &'static str,
        _number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        self.spawn(name, future);
        Ok(())
    }
    /// Starts a long-lived task that is usually quick but may block, such as a task that writes to
    /// the page cache. Other tasks continue while this task blocks. A
    /// [`Scheduler`](crate::Scheduler) runs the task on the waking thread, and other
    /// implementations make the task [dedicated](Tasks::dedicated).
    ///
    /// # Errors
    /// Fails if the operating system provides no thread. The task was then not started.
    fn may_block(
        &self,
        name: &'static str,
        number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        self.dedicated(name, number, future)
    }

    /// Announces that the calling task is about to block, so that the tasks that the caller has
    /// woken need not wait.
    fn will_block(&self) {}

    /// Announces whether the node's work arrives in rounds, each of which is best done by one thread.
    fn set_rounds(&self, _has_rounds: bool) {}

    /// Returns true if the calling task will run after the other tasks of this round, when it next
    /// wakes itself in this poll. Users call [`Env::run_last`](crate::Env::run_last).
    fn queue_last(&self) -> bool {
        false
    }

    /// Returns how scarce CPU is for the tasks. Users call [`Env::cpu_load`](crate::Env::cpu_load).
    fn cpu_load(&self) -> CpuLoad {
        CpuLoad::VeryBusy
    }

    /// Returns the budget of memory that the tasks share, if they have one. Users call
    /// [`Env::memory`](crate::Env::memory).
    fn memory(&self) -> Option<&Memory> {
        None
    }
}

/// Spawns tasks on the current tokio runtime.
#[derive(Debug, Default)]
pub struct RealTasks;

// === impl RealTasks ===

impl Tasks for RealTasks {
    #[expect(clippy::disallowed_methods, reason = "this is the injected spawner")]
    fn spawn(&self, _name: &'static str, future: BoxFuture<'static, ()>) {
        tokio::spawn(future);
    }

    #[expect(clippy::disallowed_methods, reason = "this is the injected spawner")]
    fn blocking(&self, _name: &'static str, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn dedicated(
        &self,
        name: &'static str,
        number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        // The thread gets separate timers, and a separate pool for blocking work.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .thread_name(name)
            .build()?;
        std::thread::Builder::new()
            .name(format!("{name}-{number}"))
            .spawn(move || runtime.block_on(future))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn dedicated_task_that_blocks_stalls_no_other_and_its_thread_has_timers_and_a_pool() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("runtime");
        runtime.block_on(async {
            let (release, held) = std::sync::mpsc::channel::<()>();
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let env = crate::Env::real();
            let inner = env.clone();
            let task = async move {
                held.recv().expect("released");
                inner.sleep(std::time::Duration::ZERO).await;
                let worked = inner.blocking("test", || 7).await;
                sender.send(worked).expect("awaited");
            };
            env.tasks
                .dedicated("test", 0, Box::pin(task))
                .expect("thread");
            // This task goes on although that one blocks; on the same thread it would not.
            release.send(()).expect("it waits");
            assert_eq!(receiver.await.expect("it ends"), Some(7));
        });
    }
}
