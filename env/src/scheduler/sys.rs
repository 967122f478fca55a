//! The threads, locks, clock and driver that the scheduler is built from. The model check replaces this file.

pub(super) use std::{
    sync::atomic::{AtomicBool, AtomicUsize},
    thread, thread_local,
};

pub(super) use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
pub(super) use tokio::runtime::{Builder, Handle, Runtime};

pub(super) use super::alarm::Alarm;
pub(super) use crate::RealClock;
