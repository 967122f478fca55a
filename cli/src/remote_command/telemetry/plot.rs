//! `mainstem topic plot`.

use std::{collections::BTreeMap, ops::ControlFlow, process::ExitCode};

use clap::Args;
use mainstem_admin_types::operator::{Figure, Numbers, Summary};
use serde::Serialize;
use serde_json::{Value, json};

use super::{Reading, Source};
use crate::remote_command::{
    CommandError, client::Client, csv, listing, options::ConnectionOptions, output,
    parts::WantedParts,
};

/// The length of the bar for the greatest mean, in characters.
const BAR_WIDTH: usize = 30;
/// The length to which a narrow terminal may shorten that bar.
const BAR_WIDTH_MIN: usize = 8;
/// The fewest decimals of a mean beside a bar.
const MEAN_DECIMALS_MIN: usize = 3;
const SECOND_MS: i64 = 1_000;
const MINUTE_MS: i64 = 60 * SECOND_MS;
const HOUR_MS: i64 = 60 * MINUTE_MS;
/// The steps of a plot on a terminal. Each step is a multiple of the step before.
const ROUND_STEPS_MS: [i64; 16] = [
    5,
    10,
    50,
    100,
    500,
    SECOND_MS,
    5 * SECOND_MS,
    10 * SECOND_MS,
    30 * SECOND_MS,
    MINUTE_MS,
    5 * MINUTE_MS,
    10 * MINUTE_MS,
    30 * MINUTE_MS,
    HOUR_MS,
    3 * HOUR_MS,
    6 * HOUR_MS,
];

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

#[derive(Clone, Copy)]
struct Step {
    count: u64,
    numbers: Numbers,
}

/// A step as it is printed.
#[derive(Serialize)]
struct Point {
    time_ms: i64,
    count: u64,
    min: Figure,
    mean: Figure,
    max: Figure,
    /// True if a value comes from Protobuf without a schema.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    guessed: bool,
}

/// A time series whose step is multiplied whenever there are too many points. Steps begin at
/// multiples of the step length, so shorter steps merge exactly into a longer one.
struct Series {
    step_ms: i64,
    /// Whether the plot is for a person. Scripts get steps that are powers of two.
    is_round: bool,
    /// The steps that have values, by their start.
    steps: BTreeMap<i64, Step>,
}

impl Point {
    fn of(time_ms: i64, Step { count, numbers }: Step) -> Self {
        let mean = if numbers.min == numbers.max {
            numbers.min
        } else {
            Figure::Double(numbers.mean)
        };
        Self {
            time_ms,
            count,
            min: numbers.min,
            mean,
            max: numbers.max,
            guessed: numbers.guessed,
        }
    }

    /// Formats the figures beside a bar. The mean has at least as many decimals as the values.
    fn figures(&self) -> String {
        let min = self.min.to_string();
        let max = self.max.to_string();
        let decimals_of = |text: &str| text.split_once('.').map_or(0, |(_, rest)| rest.len());
        let decimals = MEAN_DECIMALS_MIN
            .max(decimals_of(&min))
            .max(decimals_of(&max));
        let mean = match self.mean {
            Figure::Double(mean) if !self.mean.is_approximate() => format!("{mean:.decimals$}"),
            large => large.to_string(),
        };

        let mark = if self.guessed { " guessed=true" } else { "" };
        format!("mean={mean} min={min} max={max} count={}{mark}", self.count)
    }
}

impl Series {
    fn add(&mut self, time_ms: i64, step: Step) {
        let merge = |old: &mut Step| {
            old.count += step.count;
            let share = step.count as f64 / old.count as f64;
            old.numbers.merge(&step.numbers, share);
        };
        self.steps
            .entry(time_ms - time_ms % self.step_ms)
            .and_modify(merge)
            .or_insert(step);
    }

    /// Lengthens the step until at most `points_max` points remain. `points_max` must be at least 2,
    /// which a step of 2^62 ms or more reaches for any timestamps.
    fn coarsen(&mut self, points_max: usize) {
        while self.steps.len() > points_max {
            let next = if self.is_round {
                ROUND_STEPS_MS
                    .into_iter()
                    .find(|step_ms| *step_ms > self.step_ms)
            } else {
                None
            };
            self.step_ms = next.unwrap_or_else(|| self.step_ms.saturating_mul(2));
            for (time_ms, step) in std::mem::take(&mut self.steps) {
                self.add(time_ms, step);
            }
        }
    }

    /// Formats the start of a step, without the digits that a round step leaves at zero.
    fn label(&self, time_ms: i64) -> String {
        let time = listing::time(Some(time_ms));
        let zeros = match self.step_ms {
            _ if !self.is_round => return time,
            MINUTE_MS.. => ":00.000Z",
            SECOND_MS.. => ".000Z",
            _ => return time,
        };
        time.replace(zeros, "Z")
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

        let client = Client::for_reads(options)?;
        let mut query = self.source.query();
        query["field"] = json!(self.field);
        query["merged"] = json!("true");
        query["step_ms"] = json!("1");

        let mut series = Series {
            step_ms: 1,
            is_round: output::has_tables() && !options.json && !self.csv,
            steps: BTreeMap::new(),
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
                        series.add(time_ms, Step { count, numbers });
                    }
                }

                series.coarsen(usize::from(self.points));
                query["step_ms"] = json!(series.step_ms.to_string());
                Ok(ControlFlow::Continue(()))
            };
        // The step grows between pages, so small pages reach the final step with less work.
        let parts = WantedParts::new(None);
        let read = self.reading.summaries(&client, &parts, query, each);

        let points: Vec<_> = series
            .steps
            .iter()
            .map(|(time_ms, step)| Point::of(*time_ms, *step))
            .collect();
        if points.is_empty() && read.is_ok() {
            eprintln!("mainstem: no record has a number there; check --field and --from");
        }
        let code = if options.json {
            output::show_lines(options, &points, |_| String::new())
        } else {
            output::show(options, &points, |points| self.lines(&series, points))
        };
        read.and(code)
    }

    fn lines(&self, series: &Series, points: &[Point]) -> Vec<String> {
        if !self.csv {
            return bars(series, points);
        }

        let header = if points.iter().any(|point| point.guessed) {
            csv::header(&[
                "time",
                "count",
                "guessed_min",
                "guessed_mean",
                "guessed_max",
            ])
        } else {
            csv::header(&["time", "count", "min", "mean", "max"])
        };
        let rows = points.iter().map(|point| {
            let time = listing::time(Some(point.time_ms));
            format!(
                "{time},{},{},{},{}",
                point.count, point.min, point.mean, point.max
            )
        });
        std::iter::once(header).chain(rows).collect()
    }
}

/// Renders one line for each point, with a bar for the point's mean.
fn bars(series: &Series, points: &[Point]) -> Vec<String> {
    let mut width = BAR_WIDTH;
    if series.is_round {
        // Two blanks surround the bar.
        let text_width =
            |point: &Point| series.label(point.time_ms).len() + 2 + point.figures().len();
        let widest = points.iter().map(text_width).max().unwrap_or(0);
        width = output::width()
            .saturating_sub(widest)
            .clamp(BAR_WIDTH_MIN, BAR_WIDTH);
    }

    let means = || points.iter().map(|point| point.mean.to_f64());
    let low = means().fold(f64::MAX, f64::min);
    let high = means().fold(f64::MIN, f64::max);
    let line = |point: &Point| {
        let share = if high > low {
            (point.mean.to_f64() - low) / (high - low)
        } else {
            1.0
        };
        let bar = "#".repeat(1 + (share.clamp(0.0, 1.0) * (width - 1) as f64) as usize);
        let time = series.label(point.time_ms);
        format!("{time} {bar:<width$} {}", point.figures())
    };
    points.iter().map(line).collect()
}
