use std::{io, time::Duration};

use mainstem_env::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tracing::{info, warn};

use super::{
    format::{TEXT_BYTES_MAX, TRUNCATED},
    limit::{BURST, INTERVAL, REASONS_MAX},
    writer::QUEUE_BYTES_MAX,
    *,
};

const HOSTILE: &str = "a\nERROR b\r\u{1b}[2J\u{9b}\u{202e}\u{2028}\0\" admin=true \\";

/// An output that blocks while its lock is held.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

#[derive(Default)]
struct ManualClock(Mutex<Duration>);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Duration {
        *self.0.lock()
    }

    fn wall_ms(&self) -> i64 {
        0
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

/// The lines that `events` logs; the human ones without their time and level.
fn logged(format: LogFormat, events: impl FnOnce(&ManualClock, &Output)) -> Vec<String> {
    let (output, clock) = (Output::default(), Arc::<ManualClock>::default());
    let writer = LogWriter::start(output.clone(), format).expect("thread");
    let lines = LineLayer::new(format, clock.clone(), writer.clone());
    let subscriber = tracing_subscriber::registry().with(lines);
    tracing::subscriber::with_default(subscriber, || events(&clock, &output));
    while !writer.flush() {}
    let text = String::from_utf8(output.0.lock().clone()).expect("UTF-8");
    let skipped = match format {
        LogFormat::Human => "2000-01-01T00:00:00.000000Z  INFO ".len(),
        LogFormat::Json => 0,
    };
    text.lines()
        .map(|line| line[skipped..].to_owned())
        .collect()
}

#[test]
fn plain_values_read_as_they_are() {
    let lines = logged(LogFormat::Human, |_, _| {
        info!(topic = %"größe", label = "x", name = ?"a b", n = 3, ok = true, "topic created");
    });
    let expected = r#"topic created topic=größe label="x" name="a b" n=3 ok=true"#;
    assert_eq!(lines, [expected]);
}

#[test]
fn text_cannot_forge_a_line_or_a_field() {
    let lines = logged(LogFormat::Human, |_, _| {
        info!(group = %HOSTILE, "m");
        info!(group = HOSTILE, "m");
        info!("{HOSTILE}");
        info!(group = ?HOSTILE, "m");
        info!(a = %"x b=1", c = %"\"x\" d=\"1\"", e = %"\"x\\\"", f = %"", g = ?Some("x y=1"), "m");
        info!("x\ny");
    });
    let escaped = r#""a\nERROR b\r\u{1b}[2J\u{9b}\u{202e}\u{2028}\u{0}\" admin=true \\""#;
    let expected = [
        &format!("m group={escaped}"),
        &format!("m group={escaped}"),
        escaped,
        &format!("m group={}", escaped.replace(r"\u{0}", r"\0")),
        r#"m a="x b=1" c="\"x\" d=\"1\"" e="\"x\\\"" f="" g="Some(\"x y=1\")""#,
        r"x\ny",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn json_keeps_its_keys_and_the_text_without_any_raw_control_character() {
    let lines = logged(LogFormat::Json, |_, _| {
        warn!(shown = %HOSTILE, text = HOSTILE, n = -3, "{HOSTILE}");
    });
    assert_eq!(lines.len(), 1);
    assert!(lines[0].bytes().all(|byte| (b' '..=b'~').contains(&byte)));
    let line: Value = serde_json::from_str(&lines[0]).expect("JSON");
    assert!(line["timestamp"].is_string() && line["level"] == "WARN");
    let fields =
        serde_json::json!({"message": HOSTILE, "shown": HOSTILE, "text": HOSTILE, "n": -3});
    assert_eq!(line["fields"], fields);
}

#[test]
fn long_text_is_cut_between_characters_and_later_fields_stay() {
    let long = "€".repeat(20_000);
    let cut = format!("{}{TRUNCATED}", "€".repeat(TEXT_BYTES_MAX / 3));
    let events = |_: &ManualClock, _: &Output| info!(a = %long, b = ?long, n = 1, "{long}");
    let expected = format!("{cut} a={cut} b=\"\\\"{cut}\" n=1");
    assert_eq!(logged(LogFormat::Human, events), [expected]);
    let line: Value = serde_json::from_str(&logged(LogFormat::Json, events)[0]).expect("JSON");
    assert_eq!(line["fields"]["a"], cut);
    assert_eq!(line["fields"]["message"], cut);
}

#[test]
fn client_events_are_limited_per_call_site_and_reason() {
    let reject = |id: u32, reason: &str| warn!(client_id = %id, reason, "rejected");
    let lines = logged(LogFormat::Human, |clock, _| {
        (0..100).for_each(|id| reject(id, "quota"));
        reject(100, "size");
        warn!(client_id = 101, reason = "quota", "elsewhere");
        *clock.0.lock() += INTERVAL;
        (102..104).for_each(|id| reject(id, "quota"));
        *clock.0.lock() += INTERVAL * 2;
        (104..106).for_each(|id| reject(id, "quota"));
    });
    let expected = [
        r#"rejected client_id=100 reason="size""#,
        r#"elsewhere client_id=101 reason="quota""#,
        r#"rejected client_id=102 reason="quota" suppressed=90"#,
        r#"rejected client_id=104 reason="quota" suppressed=1"#,
        r#"rejected client_id=105 reason="quota""#,
    ];
    assert_eq!(lines[BURST as usize..], expected);
}

#[test]
fn other_events_are_never_limited() {
    let lines = logged(LogFormat::Human, |_, _| {
        for _ in 0..50 {
            warn!(client_id = "a", "m");
            warn!(reason = "a", "m");
        }
    });
    assert_eq!(lines.len(), 100);
}

#[test]
fn reasons_beyond_the_bound_share_one_limit() {
    let lines = logged(LogFormat::Human, |_, _| {
        (0..3 * REASONS_MAX).for_each(|reason| warn!(client_id = "a", %reason, "m"));
    });
    assert_eq!(lines.len(), REASONS_MAX + BURST as usize);
}

#[test]
fn a_blocked_output_blocks_no_caller_and_what_is_dropped_is_counted() {
    let text = "x".repeat(TEXT_BYTES_MAX);
    // The thread may have taken one full queue before it blocks.
    let count = 3 * QUEUE_BYTES_MAX / TEXT_BYTES_MAX;
    let lines = logged(LogFormat::Human, |_, output| {
        let _blocked = output.0.lock();
        (0..count).for_each(|_| info!("{text}"));
    });
    let notice = "dropped log lines while standard error was blocked lines=";
    let counts = lines.iter().filter_map(|line| line.strip_prefix(notice));
    let dropped: usize = counts.map(|it| it.parse::<usize>().expect("a count")).sum();
    let kept = lines.iter().filter(|line| **line == text).count();
    assert!(dropped > 0 && kept > 0);
    assert_eq!(kept + dropped, count);
}

#[test]
fn filters_reach_the_mqtt_engine_by_the_manuals_name() {
    use tracing::{Level, enabled};
    for (level, expected) in [
        ("info", [0, 0, 0]),
        ("info,mainstem_broker=debug", [1, 1, 1]),
        ("info,mainstem_broker::mqtt=debug", [1, 1, 0]),
        (
            "mainstem_broker::mqtt,mainstem_broker::mqtt::session=off",
            [0, 1, 0],
        ),
    ] {
        let config = Config {
            log_level: level.to_owned(),
            ..Config::default()
        };
        let subscriber = tracing_subscriber::registry().with(filter(&config).expect("valid"));
        let found = tracing::subscriber::with_default(subscriber, || {
            [
                enabled!(target: "mainstem_broker_mqtt::session", Level::DEBUG),
                enabled!(target: "mainstem_broker_mqtt_retained::index", Level::DEBUG),
                enabled!(target: "mainstem_broker_groups::transactions", Level::DEBUG),
            ]
        });
        assert_eq!(found.map(u8::from), expected, "{level}");
    }
}

#[test]
fn a_dynamic_level_cannot_switch_the_audit_log_off() {
    let filter = super::dynamic_filter(&format!("off,{AUDIT_TARGET}=off")).expect("valid");
    let subscriber = tracing_subscriber::registry().with(filter);
    assert!(tracing::subscriber::with_default(subscriber, || {
        tracing::enabled!(target: AUDIT_TARGET, tracing::Level::INFO)
    }));
}

#[test]
fn kept_warnings_lack_the_texts_of_clients_and_the_secrets_of_urls() {
    const KEPT: &str = "kept for a bundle";
    logged(LogFormat::Human, |_, _| {
        info!("{KEPT}");
        warn!(client_id = "c", topic = "a/secret", bytes = 3, "{KEPT}");
        warn!(topic = "orders", url = "https://host/keys?secret", "{KEPT}");
        warn!(url = "https://ann:se?cret@host/keys", "{KEPT}");
    });
    // Other tests of this process log warnings too.
    let fields = warnings().into_iter().map(|one| one["fields"].clone());
    let kept: Vec<Value> = fields.filter(|one| one["message"] == KEPT).collect();
    let expected = serde_json::json!([
        { "message": KEPT, "topic": "orders", "url": "https://host/keys?(hidden)" },
        { "message": KEPT, "url": "https://(hidden)" },
    ]);
    let (of_clients, of_node): (Vec<Value>, Vec<Value>) =
        kept.into_iter().partition(|one| one["client_id"] == "c");
    assert_eq!(Value::Array(of_node), expected);
    let expected = serde_json::json!([
        { "message": KEPT, "client_id": "c", "topic": "(hidden)", "bytes": 3 },
    ]);
    assert_eq!(Value::Array(of_clients), expected);
}
