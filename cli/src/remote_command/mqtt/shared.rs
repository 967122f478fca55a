//! The shared subscriptions in `mainstem mqtt subscriptions --shared` and `mainstem mqtt device`.

use mainstem_admin_types::mqtt::SharedSubscription;
use mainstem_process::escape;

use crate::remote_command::{lag_time, listing::number, output};

pub(super) fn line(shared: &SharedSubscription) -> String {
    let waiting = shared.waiting;
    let lag = shared.lag_time;
    let backlog = if output::has_tables() {
        let mark = if waiting.complete { "" } else { "+" };
        let time = lag_time::readable(Some(lag));
        format!("waiting={}{mark} lag_time={time}", waiting.messages)
    } else {
        format!(
            "waiting={} waiting_complete={} lag_seconds={} lag_complete={}",
            waiting.messages, waiting.complete, lag.seconds, lag.complete
        )
    };
    format!(
        "filter={} {backlog} trend={} online={} offline={} coordinator={}",
        escape::value(&shared.filter),
        lag_time::trend(Some(lag), shared.lost),
        number(shared.online_members),
        number(shared.offline_members),
        number(shared.node),
    )
}
