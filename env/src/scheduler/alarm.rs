//! A timer of the kernel, which one thread sets and clears without waking the thread that waits.

use std::{io, os::fd::OwnedFd, time::Duration};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

pub(super) struct Alarm(OwnedFd);

// === impl Alarm ===

impl Alarm {
    pub(super) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        Ok(Self(timer))
    }

    /// Lets the alarm ring once, after `delay`, which replaces the previous setting.
    pub(super) fn set(&self, delay: Duration) {
        self.replace(delay.max(Duration::from_nanos(1)));
    }

    pub(super) fn clear(&self) {
        self.replace(Duration::ZERO);
    }

    /// Blocks until the alarm has rung.
    pub(super) fn wait(&self) {
        let mut rings = [0_u8; 8];
        rustix::io::retry_on_intr(|| rustix::io::read(&self.0, &mut rings))
            .expect("the timer is open, and the buffer holds its count");
    }

    fn replace(&self, delay: Duration) {
        let setting = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec {
                tv_sec: delay.as_secs().try_into().unwrap_or(i64::MAX),
                tv_nsec: delay.subsec_nanos().into(),
            },
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &setting)
            .expect("the timer is open, and the setting is in range");
    }
}
