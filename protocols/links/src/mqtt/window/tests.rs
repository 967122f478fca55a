//! A window against remotes with different limits, in virtual time.

use bytes::Bytes;
use mainstem_broker::Message;
use mainstem_broker_mapping::{MessageProperties, QoS};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};

use super::*;
use crate::outbox::Source;

const SECONDS: u64 = 150;
const ROUND_TRIP: Duration = Duration::from_millis(20);

/// A token bucket that holds the tokens of a second.
struct Limit(f64, f64, Duration);

impl Limit {
    fn new(rate: f64) -> Self {
        Self(rate, rate, Duration::ZERO)
    }

    fn takes(&mut self, now: Duration) -> bool {
        let Self(rate, tokens, at) = self;
        *tokens = rate.min(*tokens + (now - *at).as_secs_f64() * *rate);
        *at = now;
        let takes = *tokens >= 1.0;
        *tokens -= f64::from(takes);
        takes
    }
}

#[derive(Debug, Default)]
struct Outcome {
    confirmed: usize,
    failures: usize,
    /// The topics with a message that counts as rejected.
    rejected: BTreeSet<String>,
    /// The longest wait of a message whose topic begins with `reading`.
    reading_wait_ms: u64,
}

/// Topics that begin with `state` are retained.
fn message(sequence: u64, topic: String, ms: u64) -> Arc<Outgoing> {
    let flags = (QoS::AtLeastOnce, topic.starts_with("state"));
    let message = Message::new(topic, Bytes::new(), flags, MessageProperties::default(), 0);
    let partition = PartitionId {
        topic: TopicId(Default::default()),
        index: PartitionIndex(0),
    };
    Arc::new(Outgoing {
        sequence,
        source: Source {
            topic: "t".into(),
            partition,
            offset: Offset::ZERO,
        },
        timestamp_ms: ms as i64,
        body: Body::Message(Arc::new(message)),
        set_aside_as: None,
        is_from_log: true,
        is_unfit: false,
    })
}

/// `published` gives the topics of each millisecond's messages.
fn run(
    published: impl Fn(u64) -> Vec<String>,
    mut takes: impl FnMut(&str, Duration) -> bool,
) -> Outcome {
    let mut lanes = Lanes::default();
    let mut window = Window::new(&mut lanes);
    let mut outcome = Outcome::default();
    let (mut outbox, mut sequences) = (VecDeque::new(), 0..);
    let mut flights = VecDeque::<(Attempt, Sample, bool)>::new();
    let mut open = BTreeMap::<String, VecDeque<(u64, u64)>>::new();
    for ms in 0..SECONDS * 1000 {
        let now = Duration::from_millis(ms);
        for (topic, sequence) in published(ms).into_iter().zip(&mut sequences) {
            open.entry(topic.clone())
                .or_default()
                .push_back((sequence, ms));
            outbox.push_back(message(sequence, topic, ms));
        }
        while let Some((attempt, sample, is_taken)) =
            flights.pop_front_if(|flight| flight.1.sent_at + ROUND_TRIP <= now)
        {
            outcome.failures += usize::from(!is_taken);
            let Some(record) = window.record_of(attempt) else {
                continue;
            };
            let topic = record.order_key().into_owned();
            if is_taken {
                for confirmed in window.accept(&record, now) {
                    let first = open.get_mut(&topic).unwrap().pop_front().unwrap();
                    assert_eq!(confirmed.sequence, first.0, "a topic keeps its order");
                    outcome.confirmed += 1;
                }
            } else if window.go_back(&record, sample, now) {
                outcome.rejected.insert(topic);
            }
        }
        window.end_rests(now);
        if !window.has_backlog() {
            let count = outbox.len().min(100 - flights.len());
            outbox
                .drain(..count)
                .for_each(|record| window.push(&record));
        }
        while flights.len() < 100
            && let Some((attempt, record)) = window.send_next(now)
        {
            let sample = window.lanes.throttle(attempt.lane).send(now);
            let is_taken = takes(&record.order_key(), now);
            flights.push_back((attempt, sample, is_taken));
        }
        if let Some((_, since)) = open.get("reading/0").and_then(VecDeque::front) {
            outcome.reading_wait_ms = outcome.reading_wait_ms.max(ms - since);
        }
    }
    outcome
}

/// 40 readings a second from the 20th second on, and two messages a second in each other topic.
fn readings_beside(prefix: &str, topics: u64) -> impl Fn(u64) -> Vec<String> {
    move |ms| {
        let reading = (ms >= 20_000 && ms % 25 == 0).then(|| format!("reading/{}", ms / 25 % 10));
        let others = (0..if ms % 500 == 0 { topics } else { 0 }).map(|n| format!("{prefix}/{n}"));
        others.chain(reading).collect()
    }
}

#[test]
fn topics_that_never_pass_hold_up_no_other_and_count_as_rejected() {
    for (prefix, topics, wait_ms) in [
        ("state", 5, 100),
        ("other", 5, 100),
        ("state", 50, 100),
        ("other", 50, 2000),
    ] {
        let outcome = run(readings_beside(prefix, topics), |topic, _| {
            topic.starts_with("reading")
        });
        assert!(
            outcome.reading_wait_ms < wait_ms,
            "{prefix} {topics}: {outcome:?}"
        );
        assert_eq!(outcome.rejected.len() as u64, topics, "{outcome:?}");
    }
}

#[test]
fn many_topics_that_begin_to_fail_one_after_another_do_not_stop_the_link() {
    for (apart_ms, wait_ms) in [(30, 5000), (1000, 200)] {
        let published = |ms: u64| {
            let is_due = ms.is_multiple_of(apart_ms) && ms / apart_ms < 100;
            let reading = ms.is_multiple_of(100).then(|| "reading/0".to_owned());
            is_due
                .then(|| format!("other/{ms}"))
                .into_iter()
                .chain(reading)
                .collect()
        };
        let outcome = run(published, |topic, _| topic.starts_with("reading"));
        assert!(outcome.reading_wait_ms < wait_ms, "{apart_ms}: {outcome:?}");
    }
}

#[test]
fn topics_at_twice_their_limit_hold_up_no_other_and_keep_passing() {
    for (prefix, topics) in [("state", 1), ("other", 5), ("state", 50)] {
        let mut limits = BTreeMap::new();
        let outcome = run(readings_beside(prefix, topics), |topic, now| {
            let limit = limits.entry(topic.to_owned());
            topic.starts_with("reading") || limit.or_insert_with(|| Limit::new(1.0)).takes(now)
        });
        assert!(outcome.reading_wait_ms < 100, "{topics}: {outcome:?}");
        assert!(outcome.rejected.is_empty(), "{topics}: {outcome:?}");
        assert!(
            outcome.confirmed as u64 > 40 * (SECONDS - 20) + topics * SECONDS / 2,
            "{topics}: {outcome:?}"
        );
    }
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn a_limit_on_the_whole_link_is_used_and_rejects_no_topic() {
    for (rate, topics) in [2, 20, 200]
        .into_iter()
        .flat_map(|rate| [1, 5, 20, 1000].map(|topics| (rate, topics)))
    {
        let mut limit = Limit::new(rate as f64);
        let backlog = |ms| {
            (0..if ms == 0 { rate * SECONDS * 2 } else { 0 })
                .map(|n| format!("t/{}", n % topics))
                .collect()
        };
        let outcome = run(backlog, |_, now| limit.takes(now));
        let case = format!("{rate} a second, {topics} topics: {outcome:?}");
        assert!(outcome.rejected.is_empty(), "{case}");
        assert!(outcome.confirmed as u64 > rate * SECONDS * 6 / 10, "{case}");
        assert!(outcome.failures < 1000 + outcome.confirmed / 10, "{case}");
    }
}

#[test]
fn after_a_rejection_the_next_message_of_the_topic_goes_alone() {
    let mut lanes = Lanes::default();
    let mut window = Window::new(&mut lanes);
    let records = [0, 1, 2, 3].map(|sequence| message(sequence, "camera".to_owned(), 0));
    let send_all = |window: &mut Window<'_>| -> Vec<_> {
        let sent = std::iter::from_fn(|| window.send_next(Duration::ZERO));
        sent.map(|(attempt, _)| (attempt.sequence, attempt.is_leading))
            .collect()
    };
    records.iter().for_each(|record| window.push(record));
    assert_eq!(send_all(&mut window).len(), 4);

    window.remove(&records[0]);
    window.resend_after(&records[0]);
    assert_eq!(send_all(&mut window), [(1, true)]);

    assert_eq!(window.accept(&records[1], Duration::ZERO).len(), 1);
    assert_eq!(send_all(&mut window), [(2, true), (3, false)]);
}
