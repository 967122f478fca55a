//! Finds out how long each message has waited in the buffers of a link's connection.
//!
//! A message is late by as much as it took longer than the connection's fastest packet, going by
//! the uptimes of the two ends. But if the sender's virtual machine is paused, its uptime stands
//! still, and all later messages seem late too. No message can show which has happened.
//!
//! So when the delay jumps, the receiver asks for the sender's clock, and holds the messages until
//! the answer. The sender reads its clock after the question was sent. A reading that is earlier
//! than that proves a pause, and gives its length. If the answer takes too long, the messages pass
//! as late, and have the jump as their uncertainty.
//!
//! A message that is in the sender's socket during a pause is dated late by that pause.

use std::{collections::VecDeque, time::Duration};

use super::{ClockReading, Origin, Stamp, UNCERTAINTY_MS_MIN, millis};

/// Two monotonic clocks are taken to drift apart by at most one part in this many.
const DRIFT_PARTS: i64 = 1000;
/// The delay from which a message is late, and the growth of the delay that counts as a jump.
const LATE_MS: i64 = 1000;
/// The interval between questions while messages are late.
const ASK_INTERVAL_MS: i64 = 10_000;
/// The longest hold. It is well below the time that a link waits for an acknowledgement.
const HOLD_MS_MAX: i64 = 3000;
/// A hold ends early once the packets take this much memory.
const HOLD_BYTES_MAX: usize = 512 << 10;

/// The packets that one connection has received, in order, until their times are known.
#[derive(Debug)]
pub struct TransitQueue<T> {
    /// `None` before the first stamp of a peer whose handshake had no clock.
    fastest: Option<Crossing>,
    /// False if the peer's handshake had no clock, so that it would not answer.
    may_ask: bool,
    /// The sender's uptime in the last stamp or reading, and the delay of the last message.
    last: (i64, i64),
    question: Option<Question>,
    next_question_ms: i64,
    /// The jump of the delay that the next answer is to explain.
    jump: Option<Jump>,
    packets: VecDeque<Received<T>>,
    bytes: usize,
    /// The number of packets at the end of `packets` that are held.
    held: usize,
}

#[derive(Debug, Clone, Copy)]
struct Crossing {
    /// The receiver's uptime from which the clocks' drift is allowed for.
    received_ms: i64,
    /// The receiver's uptime minus the sender's: the difference of the clocks, plus the time in
    /// transit.
    offset_ms: i64,
}

#[derive(Debug, Clone, Copy)]
enum Question {
    Due,
    /// The receiver's uptime when it asked.
    Asked(i64),
}

#[derive(Debug, Clone, Copy)]
struct Jump {
    length_ms: i64,
    /// The sender's uptime in its last packet before the jump.
    sent_before_ms: i64,
    /// The receiver's uptime at which the hold ends.
    hold_until_ms: i64,
}

#[derive(Debug)]
struct Received<T> {
    packet: T,
    bytes: usize,
    times: Option<Times>,
}

#[derive(Debug, Clone, Copy)]
struct Times {
    stamp: Stamp,
    received_wall_ms: i64,
    delay_ms: i64,
    /// The part of `delay_ms` that may be a pause of the sender instead.
    unexplained_ms: i64,
}

// === impl TransitQueue ===

impl<T> TransitQueue<T> {
    /// Returns the queue for a connection whose handshake has just arrived with the `peer`'s clocks.
    pub fn new(peer: Option<ClockReading>, uptime: Duration) -> Self {
        let received_ms = millis(uptime);
        Self {
            fastest: peer.map(|peer| Crossing {
                received_ms,
                offset_ms: received_ms - peer.uptime_ms,
            }),
            may_ask: peer.is_some(),
            last: (peer.map_or(0, |peer| peer.uptime_ms), 0),
            question: None,
            next_question_ms: 0,
            jump: None,
            packets: VecDeque::new(),
            bytes: 0,
            held: 0,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    /// The memory of the queued packets.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether [`Self::pop`] has a packet.
    pub fn has_ready(&self) -> bool {
        self.packets.len() > self.held
    }

    /// Adds a packet that has just arrived, and whose content has the size `bytes`.
    pub fn push(
        &mut self,
        packet: T,
        bytes: usize,
        stamp: Option<Stamp>,
        uptime: Duration,
        wall_ms: i64,
    ) {
        let now_ms = millis(uptime);
        let times = stamp.map(|stamp| {
            let delay_ms = self.delay_ms(stamp.sent_ms, now_ms);
            self.watch_delay(stamp.sent_ms, delay_ms, now_ms);
            Times {
                stamp,
                received_wall_ms: wall_ms,
                delay_ms,
                unexplained_ms: self.jump.map_or(0, |jump| jump.length_ms.min(delay_ms)),
            }
        });

        let bytes = bytes + size_of::<Received<T>>();
        self.bytes += bytes;
        self.packets.push_back(Received {
            packet,
            bytes,
            times,
        });

        let is_holding = self.jump.is_some_and(|jump| now_ms < jump.hold_until_ms);
        if is_holding && self.bytes < HOLD_BYTES_MAX {
            self.held += 1;
        } else {
            self.end_hold();
        }
    }

    /// Removes the oldest packet, unless it is held. A packet with a stamp comes with its origin.
    pub fn pop(&mut self) -> Option<(T, Option<Origin>)> {
        if !self.has_ready() {
            return None;
        }

        let received = self.packets.pop_front()?;
        self.bytes -= received.bytes;
        if self.packets.is_empty() {
            self.packets.shrink_to(4);
        }
        Some((received.packet, received.times.map(Times::origin)))
    }

    /// The time until the caller must call [`Self::end_hold`]. `None` if no packet is held.
    pub fn hold_left(&self, uptime: Duration) -> Option<Duration> {
        if self.held == 0 {
            return None;
        }

        let left_ms = self.jump?.hold_until_ms - millis(uptime);
        Some(Duration::from_millis(left_ms.max(0).unsigned_abs()))
    }

    /// Lets the held packets pass, and those that follow them.
    pub fn end_hold(&mut self) {
        self.held = 0;
        if let Some(jump) = &mut self.jump {
            jump.hold_until_ms = 0;
        }
    }

    /// Asks for the peer's clock, unless a question is in flight.
    pub fn want_clock(&mut self) {
        if self.may_ask {
            self.question.get_or_insert(Question::Due);
        }
    }

    /// Returns true if the caller must send [`ClockMessage::Ask`](super::ClockMessage::Ask) now.
    pub fn take_question(&mut self, uptime: Duration) -> bool {
        if !matches!(self.question, Some(Question::Due)) {
            return false;
        }

        self.question = Some(Question::Asked(millis(uptime)));
        self.next_question_ms = millis(uptime) + ASK_INTERVAL_MS;
        true
    }

    /// Takes the peer's answer, and ends the hold. Returns the round trip of the question.
    pub fn answered(&mut self, peer: ClockReading, uptime: Duration) -> Option<Duration> {
        let Some(Question::Asked(asked_ms)) = self.question else {
            return None;
        };
        self.question = None;

        // The offset of the clocks is at least this, however long the question and the answer took.
        let least_offset_ms = asked_ms - peer.uptime_ms;
        let fastest = self.fastest.as_mut()?;
        let pause_ms = least_offset_ms.saturating_sub(fastest.offset_ms).max(0);
        if pause_ms > 0 {
            *fastest = Crossing {
                received_ms: millis(uptime),
                offset_ms: least_offset_ms,
            };
        }
        self.last = (peer.uptime_ms, (self.last.1 - pause_ms).max(0));

        if let Some(jump) = self.jump.take() {
            let held = self.packets.iter_mut().rev().take(self.held);
            for times in held.filter_map(|received| received.times.as_mut()) {
                times.explain(pause_ms, jump);
            }
        }
        self.end_hold();

        let trip_ms = (millis(uptime) - asked_ms).unsigned_abs();
        Some(Duration::from_millis(trip_ms))
    }

    /// Returns how much longer a message has been in transit than the fastest one.
    fn delay_ms(&mut self, sent_ms: i64, received_ms: i64) -> i64 {
        let offset_ms = received_ms.saturating_sub(sent_ms);

        if let Some(fastest) = &mut self.fastest {
            let drift_ms = (received_ms - fastest.received_ms) / DRIFT_PARTS;
            let delay_ms = offset_ms.saturating_sub(fastest.offset_ms.saturating_add(drift_ms));
            if delay_ms >= LATE_MS {
                // A queue can stand for hours, and the allowance for drift would then hide it. The
                // answers correct the drift meanwhile.
                fastest.received_ms = received_ms;
            }
            if delay_ms > 0 {
                return delay_ms;
            }
        }

        self.fastest = Some(Crossing {
            received_ms,
            offset_ms,
        });
        0
    }

    /// Begins a hold at a jump of the delay, and asks for the sender's clock while messages are late.
    fn watch_delay(&mut self, sent_ms: i64, delay_ms: i64, now_ms: i64) {
        let (sent_before_ms, delay_before_ms) = self.last;
        self.last = (sent_ms, delay_ms);
        if !self.may_ask || delay_ms < LATE_MS {
            return;
        }

        let length_ms = delay_ms - delay_before_ms;
        if length_ms >= LATE_MS {
            let jump = self.jump.get_or_insert(Jump {
                length_ms: 0,
                sent_before_ms,
                hold_until_ms: now_ms + HOLD_MS_MAX,
            });
            jump.length_ms = jump.length_ms.saturating_add(length_ms);
        }
        if length_ms >= LATE_MS || now_ms >= self.next_question_ms {
            self.want_clock();
        }
    }
}

// === impl Times ===

impl Times {
    /// Takes a proven pause of the sender out of the delay. A message that was stored before the
    /// pause has waited through it, and keeps the delay.
    fn explain(&mut self, pause_ms: i64, jump: Jump) {
        self.unexplained_ms = 0;
        if self.stamp.stored_ms() > jump.sent_before_ms {
            self.delay_ms = (self.delay_ms - pause_ms).max(0);
        }
    }

    fn origin(self) -> Origin {
        let seconds = |ms: i64| u32::try_from(ms / 1000).unwrap_or(u32::MAX);
        let uncertainty_ms = self
            .unexplained_ms
            .saturating_add(self.stamp.local_age.uncertainty_ms);
        let uncertainty_s = if uncertainty_ms < UNCERTAINTY_MS_MIN {
            0
        } else {
            seconds(uncertainty_ms.saturating_add(999))
        };

        Origin {
            wall_ms: self
                .received_wall_ms
                .saturating_sub(self.stamp.age_ms)
                .saturating_sub(self.delay_ms),
            delay_s: seconds(self.delay_ms),
            uncertainty_s,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::LocalAge;

    fn clock(uptime_ms: i64) -> ClockReading {
        ClockReading {
            uptime_ms,
            steady_ms: 0,
            wall_ms: 0,
        }
    }

    fn at(ms: i64) -> Duration {
        Duration::from_millis(ms.unsigned_abs())
    }

    /// A queue whose two uptimes, and the receiver's wall clock, are 0 at the handshake.
    fn queue() -> TransitQueue<()> {
        TransitQueue::new(Some(clock(0)), Duration::ZERO)
    }

    fn push(queue: &mut TransitQueue<()>, stored_ms: i64, sent_ms: i64, now_ms: i64) {
        let age_ms = sent_ms - stored_ms;
        let local_age = LocalAge {
            ms: age_ms,
            uncertainty_ms: 0,
        };
        let stamp = Stamp {
            age_ms,
            sent_ms,
            local_age,
            restarts: 0,
        };
        queue.push((), 0, Some(stamp), at(now_ms), now_ms);
    }

    /// Returns the time of each message that may pass, to the nearest second, and its uncertainty.
    fn passed(queue: &mut TransitQueue<()>) -> Vec<(i64, u32)> {
        std::iter::from_fn(|| queue.pop()?.1)
            .map(|origin| ((origin.wall_ms + 500) / 1000, origin.uncertainty_s))
            .collect()
    }

    #[test]
    fn a_pause_of_the_sender_counts_only_for_what_was_stored_before_it() {
        let mut queue = queue();
        push(&mut queue, 1000, 2000, 2000);
        assert_eq!(passed(&mut queue), [(1, 0)]);

        // The sender's clock stands still for 20 s.
        push(&mut queue, 1000, 3000, 23_000);
        push(&mut queue, 4000, 4000, 24_000);
        assert_eq!(passed(&mut queue), []);
        assert!(queue.take_question(at(24_000)));
        queue.answered(clock(4010), at(24_020));
        assert_eq!(passed(&mut queue), [(1, 0), (24, 0)]);

        push(&mut queue, 5000, 5000, 25_000);
        assert_eq!(passed(&mut queue), [(25, 0)]);
    }

    #[test]
    fn a_wait_in_transit_adds_to_the_age_and_drift_does_not() {
        let mut queue = queue();
        push(&mut queue, 1000, 1000, 21_000);
        assert!(queue.take_question(at(21_000)));
        queue.answered(clock(21_010), at(21_020));
        assert_eq!(passed(&mut queue), [(1, 0)]);

        // After a day, the sender's clock has lost nine seconds.
        push(&mut queue, 86_391_000, 86_391_000, 86_400_000);
        assert_eq!(passed(&mut queue), [(86_400, 0)]);
    }

    #[test]
    fn without_an_answer_a_jump_is_uncertain_and_a_standing_queue_counts_for_hours() {
        let mut queue = queue();
        push(&mut queue, 1000, 1000, 6000);
        assert!(queue.take_question(at(6000)));
        assert_eq!(queue.hold_left(at(7000)), Some(at(2000)));
        push(&mut queue, 4000, 4000, 9000);
        assert_eq!(passed(&mut queue), [(1, 5), (4, 5)]);
        queue.answered(clock(6000), at(11_000));

        for sent_ms in (10_000..36_000_000).step_by(10_000) {
            push(&mut queue, sent_ms, sent_ms, sent_ms + 5000);
            assert_eq!(passed(&mut queue), [(sent_ms / 1000, 0)]);
            if queue.take_question(at(sent_ms + 5000)) {
                queue.answered(clock(sent_ms + 5000), at(sent_ms + 10_000));
            }
        }
    }

    #[test]
    fn a_hold_is_bounded_and_a_peer_without_a_clock_is_never_held() {
        let mut full = queue();
        push(&mut full, 0, 0, 5000);
        full.push((), HOLD_BYTES_MAX, None, at(5000), 5000);
        assert!(full.has_ready() && full.hold_left(at(5000)).is_none());

        let mut plain = TransitQueue::new(None, Duration::ZERO);
        push(&mut plain, 0, 0, 0);
        push(&mut plain, 1000, 1000, 6000);
        assert_eq!(passed(&mut plain), [(0, 0), (1, 0)]);
        assert!(!plain.take_question(at(6000)));
    }
}
