//! The brokers' heartbeat sessions, which exist only in the controller's memory. Only transitions
//! are committed: a broker whose session ends is fenced, and a fenced incarnation that is heard
//! again is unfenced.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_record::{BrokerId, Incarnation, Member};

/// A change of a broker's state that must be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    /// The session has ended. Evict the broker from all ISRs (R20), and seal the segments that it
    /// leads (R21).
    Fence(Member),
    /// The fenced broker has sent a heartbeat again.
    Unfence(Member),
}

/// A broker as the image shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registered {
    /// The broker's current incarnation.
    pub member: Member,
    pub fenced: bool,
}

#[derive(Clone, Copy, Debug)]
struct BrokerSession {
    incarnation: Incarnation,
    /// The time at which the controller learned of the incarnation, from which the broker gets a
    /// full session.
    since: Duration,
    /// The time of the last heartbeat. `None` until the first one.
    heard: Option<Duration>,
    /// True if the broker has rejected connections since the last heartbeat.
    refused: bool,
}

/// The sessions that one controller sees.
#[derive(Clone, Debug)]
pub struct Liveness {
    timeout: Duration,
    /// The time of the last tick. Initially the controller's start time.
    looked: Duration,
    sessions: BTreeMap<BrokerId, BrokerSession>,
}

impl Liveness {
    /// Creates the sessions of a new controller, which has heard no broker and gives each one a
    /// full session.
    pub fn new(timeout: Duration, now: Duration) -> Self {
        Self {
            timeout,
            looked: now,
            sessions: BTreeMap::new(),
        }
    }

    /// Records a heartbeat. A late heartbeat of an earlier incarnation is ignored.
    pub fn heartbeat(&mut self, member: Member, now: Duration) {
        let session = self.session(member, now);
        if session.incarnation == member.incarnation {
            session.heard = session.heard.max(Some(now));
            session.refused = false;
        }
    }

    /// Ends the session of a broker that rejects connections, until the broker is heard again. This
    /// also applies to an incarnation that this controller has never heard, such as the previous
    /// controller.
    pub fn refused(&mut self, member: Member) {
        let session = self.session(member, self.looked);
        if session.incarnation == member.incarnation {
            session.refused = true;
        }
    }

    /// Returns the session of the broker's newest known incarnation, and creates the session if
    /// needed.
    fn session(&mut self, member: Member, now: Duration) -> &mut BrokerSession {
        let fresh = BrokerSession {
            incarnation: member.incarnation,
            since: now,
            heard: None,
            refused: false,
        };
        let session = self.sessions.entry(member.broker).or_insert(fresh);
        if session.incarnation < member.incarnation {
            *session = fresh;
        }
        session
    }

    fn of(&self, member: Member) -> Option<&BrokerSession> {
        let session = self.sessions.get(&member.broker);
        session.filter(|session| session.incarnation == member.incarnation)
    }

    /// Returns the time at which this controller last heard the incarnation.
    pub fn heard(&self, member: Member) -> Option<Duration> {
        self.of(member).and_then(|session| session.heard)
    }

    /// Returns whether the incarnation has a session.
    pub fn is_live(&self, member: Member, now: Duration) -> bool {
        let is_refused = self.of(member).is_some_and(|session| session.refused);
        !is_refused && self.silent_for(member, now) < self.timeout
    }

    /// Returns the time since the incarnation's last heartbeat. For an incarnation that was never
    /// heard, the time counts from when this controller first knew of it.
    pub fn silent_for(&self, member: Member, now: Duration) -> Duration {
        let session = self.of(member);
        let last = session.map_or(self.looked, |session| {
            session.heard.unwrap_or(session.since)
        });
        now.saturating_sub(last)
    }

    /// Returns the time until the next session ends, if no heartbeat arrives meanwhile.
    pub fn next_end(&self, now: Duration) -> Option<Duration> {
        self.sessions
            .values()
            .map(|session| {
                session
                    .heard
                    .unwrap_or(session.since)
                    .saturating_add(self.timeout)
            })
            .filter_map(|end| end.checked_sub(now))
            .filter(|left| !left.is_zero())
            .min()
    }

    /// Compares the sessions with the brokers in the image, and returns the transitions to commit.
    pub fn tick(&mut self, brokers: &[Registered], now: Duration) -> Vec<Transition> {
        // This drops the sessions of removed gateways. The session of a registration that the image
        // does not show yet is recent, and stays.
        let registered: BTreeSet<Member> = brokers.iter().map(|broker| broker.member).collect();
        self.sessions.retain(|id, session| {
            let silent = now.saturating_sub(session.heard.unwrap_or(session.since));
            silent < self.timeout || registered.contains(&Member::new(*id, session.incarnation))
        });

        // An incarnation that has registered since the last tick gets a session.
        for broker in brokers {
            self.session(broker.member, self.looked);
        }
        self.looked = now;

        let changed = brokers.iter().filter_map(|broker| {
            let live = self.is_live(broker.member, now);
            let heard = self.heard(broker.member).is_some();
            match (broker.fenced, live) {
                (false, false) => Some(Transition::Fence(broker.member)),
                (true, true) if heard => Some(Transition::Unfence(broker.member)),
                _ => None,
            }
        });
        changed.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn member(incarnation: u64) -> Member {
        Member::new(BrokerId(1), Incarnation(incarnation))
    }

    fn known(incarnation: u64, fenced: bool) -> [Registered; 1] {
        [Registered {
            member: member(incarnation),
            fenced,
        }]
    }

    #[test]
    fn a_new_controller_gives_everybody_a_whole_session() {
        let began = Duration::from_secs(100);
        let mut liveness = Liveness::new(TIMEOUT, began);
        assert_eq!(liveness.tick(&known(1, false), began + TIMEOUT / 2), []);
        let fence = [Transition::Fence(member(1))];
        assert_eq!(liveness.tick(&known(1, false), began + TIMEOUT), fence);
    }

    #[test]
    fn a_broker_that_registers_gets_a_whole_session_before_its_first_heartbeat() {
        let mut liveness = Liveness::new(TIMEOUT, Duration::ZERO);
        let now = Duration::from_secs(100);
        assert_eq!(liveness.tick(&[], now), []);
        assert_eq!(liveness.tick(&known(1, false), now + TIMEOUT / 2), []);
        let fence = [Transition::Fence(member(1))];
        assert_eq!(liveness.tick(&known(1, false), now + TIMEOUT), fence);
    }

    #[test]
    fn a_fenced_broker_is_unfenced_only_when_that_life_is_heard() {
        let mut liveness = Liveness::new(TIMEOUT, Duration::ZERO);
        let now = Duration::from_secs(10);
        liveness.heartbeat(member(1), now);
        assert_eq!(liveness.tick(&known(2, true), now), []);
        liveness.heartbeat(member(2), now);
        let unfence = [Transition::Unfence(member(2))];
        assert_eq!(liveness.tick(&known(2, true), now), unfence);
        // What an earlier life sent says nothing.
        liveness.heartbeat(member(1), now + TIMEOUT);
        let fence = [Transition::Fence(member(2))];
        assert_eq!(liveness.tick(&known(2, false), now + TIMEOUT), fence);
    }

    #[test]
    fn refused_connections_end_a_session_early() {
        let mut liveness = Liveness::new(TIMEOUT, Duration::ZERO);
        let now = Duration::from_secs(10);
        liveness.heartbeat(member(1), now);
        liveness.refused(member(1));
        assert!(!liveness.is_live(member(1), now));
        liveness.heartbeat(member(1), now);
        assert!(liveness.is_live(member(1), now));
        // Of a life that was never heard here, too; not of one that is over.
        liveness.refused(member(2));
        assert!(!liveness.is_live(member(2), now));
        liveness.heartbeat(member(3), now);
        liveness.refused(member(2));
        assert!(liveness.is_live(member(3), now));
    }
}
