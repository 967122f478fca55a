//! The tests that need strace or a mount.

mod full_disk;
mod sync_before_ack;
