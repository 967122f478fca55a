//! `mainstem link sites` lists the sites whose links report to this cluster. A site chooses all of
//! its texts, so each is escaped.

use std::process::ExitCode;

use mainstem_admin_types::mqtt::{Site, SiteList, SiteState};
use mainstem_process::escape;

use super::{
    CommandError,
    client::Client,
    listing::{number, optional},
    options::ConnectionOptions,
    output,
};

pub(super) fn list(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let list: SiteList = Client::new(options)?.get("/api/v1/links/sites")?;
    for note in &list.notes {
        output::warn(note);
    }

    let none = "no sites; an MQTT 5 link of another Mainstem cluster appears here once it connects";
    output::note_if_empty(options, &list.sites, none);
    output::show(options, &list, |list| {
        if output::has_tables() {
            table_and_details(&list.sites)
        } else {
            list.sites.iter().map(line_with_details).collect()
        }
    })
}

fn line(site: &Site) -> String {
    let report = &site.report;
    let skipped = report
        .skipped
        .values()
        .copied()
        .fold(0, u64::saturating_add);
    format!(
        "site={} state={} report_age_seconds={} lag_records={} lag_seconds={} set_aside={} skipped={skipped} health={} version={} user={}",
        escape::value(&site.client_id),
        site.state.name(),
        site.report_age_seconds,
        number(report.lag_records),
        number(report.lag_seconds),
        report.set_aside,
        report.health.name(),
        escape::value(&report.version),
        optional(site.user.as_deref()),
    )
}

/// Returns the unescaped texts of a site's report.
fn details(site: &Site) -> Vec<String> {
    let report = &site.report;
    let mut texts = Vec::new();
    for held in &report.set_aside_topics {
        texts.push(format!(
            "set aside {} of {}: {}",
            held.messages, held.topic, held.reason
        ));
    }
    if let Some(error) = &report.last_error {
        texts.push(format!("last error: {error}"));
    }
    for fault in &report.faults {
        texts.push(format!("node fault: {fault}"));
    }
    texts
}

fn line_with_details(site: &Site) -> String {
    let texts = details(site).join("; ");
    let shown = if texts.is_empty() {
        None
    } else {
        Some(texts.as_str())
    };
    format!("{} details={}", line(site), optional(shown))
}

/// A table would cut long texts, so the errors of sites in trouble get separate lines below.
fn table_and_details(sites: &[Site]) -> Vec<String> {
    let mut lines: Vec<_> = sites.iter().map(line).collect();
    for site in sites.iter().filter(|site| site.state != SiteState::Ok) {
        let name = escape::value(&site.client_id);
        for text in details(site) {
            lines.push(format!("{name}: {}", escape::line(&text)));
        }
    }
    lines
}
