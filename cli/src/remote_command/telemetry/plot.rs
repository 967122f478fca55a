//! `mainstem topic plot`.

use std::{collections::BTreeMap, ops::ControlFlow, process::ExitCode};

use clap::Args;
use mainstem_broker::operator_api::Summary;
use serde::Serialize;
use serde_json::{Value, json};

use super::{Reading, SUMMARY_PATH, Source, csv};
use crate::remote_command::{
    CommandError, client::Client, listing, options::ConnectionOptions, output,
};

/// The length of the bar for the greatest mean, in characters.
const BAR_WIDTH: f64 = 30.0;

#[derive(Debug, Args)]
pub(crate) struct PlotArguments {
    #[command(flatten)]
    source: Source,
    /// The numeric field, such as celsius or cells.0.volts; `.` for a payload that is a number.
    #[arg(long, value_name = "PATH", default_value = ".")]
    field: String,
    #[command(flatten)]
    reading: Reading,
    /// Print at most this many steps of time.
    #[arg(long, value_name = "N", default_value_t = 40, value_parser = clap::value_parser!(u16).range(2..))]
    points: u16,
    /// Print CSV with a header.
    #[arg(long)]
    csv: bool,
}

#[derive(Clone, Copy, Serialize)]
struct Point {
    time_ms: i64,
    count: u64,
    min: f64,
    mean: f64,
    max: f64,
}

/// A time series whose step doubles whenever there are too many points. Steps begin at multiples of
/// the step length, so two steps merge exactly into one.
struct Series {
    step_ms: i64,
    points: BTreeMap<i64, Point>,
}

impl Series {
    fn add(&mut self, point: Point) {
        let time_ms = point.time_ms - point.time_ms % self.step_ms;
        let merge = |old: &mut Point| {
            old.count += point.count;
            let share = point.count as f64 / old.count as f64;
            old.mean = old.mean * (1.0 - share) + point.mean * share;
            (old.min, old.max) = (old.min.min(point.min), old.max.max(point.max));
        };
        let entry = self.points.entry(time_ms).and_modify(merge);
        entry.or_insert(Point { time_ms, ..point });
    }

    /// Doubles the step until at most `points_max` points remain. `points_max` must be at least 2,
    /// which a step of 2^62 ms reaches for any timestamps.
    fn coarsen(&mut self, points_max: usize) {
        while self.points.len() > points_max {
            self.step_ms = self.step_ms.saturating_mul(2);
            for point in std::mem::take(&mut self.points).into_values() {
                self.add(point);
            }
        }
    }
}

impl PlotArguments {
    pub(in crate::remote_command) fn run(
        &self,
        options: &ConnectionOptions,
    ) -> Result<ExitCode, CommandError> {
        if self.csv && options.json {
            let text = "--json cannot be used with --csv";
            return Err(CommandError::Usage(text.to_owned()));
        }
        let client = Client::new(options)?;
        let mut query = self.source.query();
        query["field"] = json!(self.field);
        query["merged"] = json!("true");
        query["step_ms"] = json!("1");
        let mut series = Series {
            step_ms: 1,
            points: BTreeMap::new(),
        };
        let each =
            |summaries: Vec<Summary>, query: &mut Value| -> Result<ControlFlow<()>, CommandError> {
                for Summary {
                    time_ms,
                    count,
                    numbers,
                    ..
                } in summaries
                {
                    if let Some(numbers) = numbers {
                        let min = numbers.min;
                        let mean = numbers.mean;
                        let max = numbers.max;
                        series.add(Point {
                            time_ms,
                            count,
                            min,
                            mean,
                            max,
                        });
                    }
                }
                series.coarsen(usize::from(self.points));
                query["step_ms"] = json!(series.step_ms.to_string());
                Ok(ControlFlow::Continue(()))
            };
        let read = self.reading.pages(&client, SUMMARY_PATH, query, each);
        let points: Vec<_> = series.points.into_values().collect();
        if points.is_empty() && read.is_ok() {
            eprintln!("mainstem: no record has a number there; check --field and --from");
        }
        let code = if options.json {
            output::show_lines(options, &points, |_| String::new())
        } else {
            output::show(options, &points, |points| self.lines(points))
        };
        read.and(code)
    }

    fn lines(&self, points: &[Point]) -> Vec<String> {
        let means = || points.iter().map(|point| point.mean);
        let low = means().fold(f64::MAX, f64::min);
        let high = means().fold(f64::MIN, f64::max);
        let line = |point: &Point| {
            let Point {
                count,
                min,
                mean,
                max,
                ..
            } = *point;
            let time = listing::time(Some(point.time_ms));
            if self.csv {
                return format!("{time},{count},{min},{mean},{max}");
            }
            let share = if high > low {
                (mean - low) / (high - low)
            } else {
                1.0
            };
            let bar = "#".repeat(1 + (share.clamp(0.0, 1.0) * (BAR_WIDTH - 1.0)) as usize);
            let width = BAR_WIDTH as usize;
            format!("{time} {bar:<width$} mean={mean:.3} min={min} max={max} count={count}")
        };
        let header = self
            .csv
            .then(|| csv::row(["time", "count", "min", "mean", "max"]));
        header.into_iter().chain(points.iter().map(line)).collect()
    }
}
