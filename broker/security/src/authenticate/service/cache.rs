//! A cache of the login service's recent answers of one kind. All answers have the same lifetime,
//! so the oldest is evicted first.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use super::answer::Answer;

/// The maximum number of answers in one cache.
const ENTRIES_MAX: usize = 100_000;
/// The maximum total size of the answers' bodies.
const BYTES_MAX: usize = 32 << 20;

/// An HMAC of the whole request.
pub(super) type Key = [u8; 32];

pub(super) struct Cache {
    lifetime: Duration,
    /// Each answer with its expiry time.
    answers: HashMap<Key, (Answer, Duration)>,
    order: VecDeque<Inserted>,
    bytes: usize,
}

struct Inserted {
    key: Key,
    until: Duration,
    bytes: usize,
}

// === impl Cache ===

impl Cache {
    pub(super) fn new(lifetime_ms: u64) -> Self {
        Self {
            lifetime: Duration::from_millis(lifetime_ms),
            answers: HashMap::new(),
            order: VecDeque::new(),
            bytes: 0,
        }
    }

    pub(super) fn get(&self, key: &Key, now: Duration) -> Option<&Answer> {
        let (answer, until) = self.answers.get(key)?;
        (now < *until).then_some(answer)
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.answers.remove(key);
    }

    pub(super) fn insert(&mut self, key: Key, answer: Answer, bytes: usize, now: Duration) {
        let until = now + self.lifetime;
        self.answers.insert(key, (answer, until));
        self.order.push_back(Inserted { key, until, bytes });
        self.bytes += bytes;
        while let Some(oldest) = self.order.front()
            && (oldest.until <= now || self.order.len() > ENTRIES_MAX || self.bytes > BYTES_MAX)
        {
            // The key may have a newer answer.
            let held = self.answers.get(&oldest.key);
            if held.is_some_and(|(_, until)| *until == oldest.until) {
                self.answers.remove(&oldest.key);
            }
            self.bytes -= oldest.bytes;
            self.order.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_lasts_its_time_and_the_oldest_makes_room() {
        let (mut cache, at) = (Cache::new(1000), Duration::from_millis);
        for number in 0..3 {
            cache.insert([number; 32], Answer::Deny, BYTES_MAX / 2, at(number.into()));
        }
        let held = |ms| [0, 1, 2].map(|number| cache.get(&[number; 32], at(ms)).is_some());
        assert_eq!(held(2), [false, true, true]);
        assert_eq!(held(1001), [false, false, true]);

        let mut off = Cache::new(0);
        off.insert([0; 32], Answer::Deny, 0, at(5));
        assert!(off.answers.is_empty() && off.order.is_empty());
    }
}
