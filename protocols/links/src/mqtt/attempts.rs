//! What a node remembers of a link's logins at each host. It outlasts the link's restarts, and
//! includes the connection tests, which use the link's client id. This module does no I/O.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;

/// The least time between two attempts at one host. Azure Event Grid rejects faster ones.
const ATTEMPT_GAP: Duration = Duration::from_secs(1);
/// The time for which a host counts as rejecting user properties. It may be replaced meanwhile.
const REJECTION_KEPT: Duration = Duration::from_secs(86_400);

/// The attempts of all links of a node, by client id and host.
#[derive(Debug, Default)]
pub(crate) struct Attempts(Mutex<BTreeMap<(String, String), Host>>);

#[derive(Debug, Default)]
struct Host {
    /// The earliest time of the next attempt.
    next_at: Duration,
    rejects_properties_until: Duration,
}

impl Attempts {
    fn with_host<T>(&self, client_id: &str, address: &str, f: impl FnOnce(&mut Host) -> T) -> T {
        let key = (client_id.to_owned(), address.to_owned());
        f(self.0.lock().entry(key).or_default())
    }

    /// Begins an attempt, or returns the time that it has to wait.
    pub(super) fn begin(
        &self,
        client_id: &str,
        address: &str,
        now: Duration,
    ) -> Result<(), Duration> {
        self.0
            .lock()
            .retain(|_, host| now < host.next_at.max(host.rejects_properties_until));

        self.with_host(client_id, address, |host| {
            if now < host.next_at {
                return Err(host.next_at - now);
            }
            host.next_at = now + ATTEMPT_GAP;
            Ok(())
        })
    }

    /// Records that an attempt has been answered. The gap counts from then, because the host has
    /// seen the attempt at an unknown time before.
    pub(super) fn end(&self, client_id: &str, address: &str, now: Duration) {
        self.with_host(client_id, address, |host| host.next_at = now + ATTEMPT_GAP);
    }

    /// Records that a host has accepted a CONNECT only without user properties.
    pub(super) fn note_rejected_properties(&self, client_id: &str, address: &str, now: Duration) {
        self.with_host(client_id, address, |host| {
            host.rejects_properties_until = now + REJECTION_KEPT;
        });
    }

    pub(super) fn rejects_properties(&self, client_id: &str, address: &str, now: Duration) -> bool {
        self.with_host(client_id, address, |host| {
            now < host.rejects_properties_until
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn an_attempt_waits_a_second_from_the_last_answer_of_the_same_host() {
        let attempts = Attempts::default();
        assert_eq!(attempts.begin("site", "a:1883", ms(0)), Ok(()));
        attempts.end("site", "a:1883", ms(300));

        assert_eq!(attempts.begin("site", "a:1883", ms(1000)), Err(ms(300)));
        assert_eq!(attempts.begin("site", "b:1883", ms(1000)), Ok(()));
        assert_eq!(attempts.begin("other", "a:1883", ms(1000)), Ok(()));
        assert_eq!(attempts.begin("site", "a:1883", ms(1300)), Ok(()));
    }
}
