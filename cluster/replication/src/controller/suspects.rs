//! Tracks which broker incarnations reject connections. A closed port reveals a killed process long
//! before its session expires.
//!
//! A rejected connection is a hint and never a proof: the hint brings a fence forward, which costs
//! a seal if the hint was wrong. A late rejection must not hit the next incarnation. So a rejection
//! is attributed to the incarnation in the image at that time, and only if an earlier check already
//! saw that incarnation.

use std::{collections::BTreeMap, time::Duration};

use mainstem_metadata::Image;
use mainstem_record::{BrokerId, Incarnation, Member};

#[derive(Clone, Copy, Debug)]
struct ConnectionHistory {
    incarnation: Incarnation,
    /// The number of consecutive rejected connections.
    attempts: u64,
    /// The time of the last rejected connection in this incarnation.
    refused: Option<Duration>,
}

/// The connection failures that one node has seen for the other nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspects {
    nodes: BTreeMap<BrokerId, ConnectionHistory>,
}

// === impl Suspects ===

impl Suspects {
    /// Updates the suspects from an image and from each node's count of consecutive rejected
    /// connections ([`mainstem_peers::Peers::refused`]). Returns whether a known incarnation has
    /// rejected another connection.
    pub(crate) fn look(
        &mut self,
        image: &Image,
        attempts: impl Fn(BrokerId) -> Option<u64>,
        now: Duration,
    ) -> bool {
        self.nodes.retain(|id, _| image.brokers.contains_key(id));

        let mut has_news = false;
        for broker in image.brokers.values() {
            // Nothing is left to report about a fenced gateway, and there may be many.
            let is_over = broker.roles.gateway && broker.fenced;
            let attempts = match attempts(broker.id) {
                Some(attempts) if !is_over => attempts,
                _ => 0,
            };

            let fresh = ConnectionHistory {
                incarnation: broker.incarnation,
                attempts,
                refused: None,
            };
            let known = self.nodes.entry(broker.id).or_insert(fresh);
            if known.incarnation != broker.incarnation {
                *known = fresh;
                continue;
            }

            if attempts == 0 {
                known.refused = None;
            } else if attempts != known.attempts {
                known.refused = Some(now);
                has_news = true;
            }
            known.attempts = attempts;
        }

        has_news
    }

    /// Returns the incarnations that reject connections, each with the time of the last rejection.
    pub(crate) fn refusing(&self) -> impl Iterator<Item = (Member, Duration)> {
        self.nodes.iter().filter_map(|(id, known)| {
            let refused = known.refused?;
            Some((Member::new(*id, known.incarnation), refused))
        })
    }
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::{Command, apply};
    use uuid::Uuid;

    use super::*;

    fn registered(image: &mut Image, expected: Option<u64>) {
        let command = Command::RegisterBroker {
            broker: BrokerId(1),
            directory_id: Uuid::from_u128(1),
            expected: expected.map(Incarnation),
            listeners: BTreeMap::new(),
            peer: None,
            roles: mainstem_metadata::Roles::default(),
            intact: None,
            directory_life: None,
            request: Uuid::from_u128(u128::from(expected.unwrap_or(0)) + 7),
        };
        let index = image.version + 1;
        apply(image, index, &command).expect("registered");
    }

    fn refusing(suspects: &Suspects) -> Vec<(u64, Duration)> {
        let refusing = suspects.refusing();
        refusing
            .map(|(member, at)| (member.incarnation.0, at))
            .collect()
    }

    #[test]
    fn a_refusal_counts_for_the_life_that_was_known_before_it() {
        let at = Duration::from_secs;
        let mut image = Image::default();
        registered(&mut image, None);
        let mut suspects = Suspects::default();
        assert!(!suspects.look(&image, |_| None, at(1)));
        assert!(suspects.look(&image, |_| Some(1), at(2)));
        assert_eq!(refusing(&suspects), [(1, at(2))]);
        // Nothing new came.
        assert!(!suspects.look(&image, |_| Some(1), at(3)));
        assert_eq!(refusing(&suspects), [(1, at(2))]);
        // The next life is not guilty of what the one before did.
        registered(&mut image, Some(1));
        assert!(!suspects.look(&image, |_| Some(4), at(4)));
        assert_eq!(refusing(&suspects), []);
        assert!(!suspects.look(&image, |_| Some(4), at(5)));
        assert!(suspects.look(&image, |_| Some(5), at(6)));
        assert_eq!(refusing(&suspects), [(2, at(6))]);
        // It was reached.
        assert!(!suspects.look(&image, |_| None, at(7)));
        assert_eq!(refusing(&suspects), []);
    }
}
