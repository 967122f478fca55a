//! `mainstem group` lists, describes, resets, deletes and configures consumer groups and share
//! groups.

use std::{cmp::Ordering, process::ExitCode};

use clap::{Args, Subcommand};
use hyper::StatusCode;
use mainstem_admin_types::{
    common::Unreachable,
    operator::{Group, GroupOffset, GroupReset, Member, Origin, ResetGroup},
};
use mainstem_process::escape;
use serde::Serialize;
use serde_json::json;

use super::{
    Action, CommandError,
    client::Client,
    confirm::{self, Confirmation},
    lag_time,
    listing::{self, PageArguments, number, optional},
    options::ConnectionOptions,
    origin, output,
};

#[derive(Debug, Subcommand)]
pub(crate) enum GroupAction {
    /// List the consumer groups and share groups of all nodes, with their state and lag.
    ///
    /// On a terminal, a + marks a lag that omits partitions without a commit. The lag time is the
    /// age of the oldest unread record. A terminal and --json also get its trend and the last commit.
    List {
        /// Only groups whose id contains this text, in any case.
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        #[command(flatten)]
        page: PageArguments,
    },
    /// Show a group's members, and its committed offset and lag in each partition.
    ///
    /// For a share group, `committed` is its start offset: it is done with all records before that.
    Describe {
        /// The group id.
        group: String,
    },
    /// Move the committed offsets of a group without members. Needs Read on it and on its topics.
    Reset(ResetArguments),
    /// Delete a group without members and all its offsets, or only its offsets in one topic.
    ///
    /// Prints the offsets that are lost. A consumer without an offset starts where its
    /// auto.offset.reset says. Needs Delete on the group, and with --topic Read on the topic.
    Delete(super::group_delete::DeleteArguments),
    /// Show or change the configs of a share group, or of a group of the consumer protocol.
    Config(super::configs::GroupConfigArguments),
}

#[derive(Debug, Args)]
pub(crate) struct ResetArguments {
    /// The group id. With --topic, a group that does not exist is created as a consumer group, after
    /// a warning.
    group: String,
    /// The new position: earliest, latest, an offset, an age (90s, 1h30m, 7d), a time (local unless it has a
    /// zone), a date in UTC, or @MILLISECONDS since the Unix epoch.
    #[arg(long, value_name = "PLACE", value_parser = origin::parse)]
    to: Origin,
    /// Every partition of this topic [default: of all topics that the group has committed in].
    #[arg(long, short)]
    topic: Option<String>,
    /// Only this partition of --topic.
    #[arg(long, short, value_name = "N", requires = "topic")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Print the new offsets, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

#[derive(Serialize)]
struct Description {
    group: Group,
    members: Vec<Member>,
    offsets: Vec<GroupOffset>,
    unreachable: Vec<Unreachable>,
}

fn line(group: &Group) -> String {
    let protocol = Some(group.protocol_type.as_str()).filter(|name| !name.is_empty());
    if output::has_tables() {
        return row(group, protocol);
    }
    format!(
        "group={} state={} type={} protocol_type={} members={} lag={} coordinator={} lag_seconds={}",
        escape::value(&group.id),
        escape::value(&group.state),
        escape::value(&group.group_type),
        optional(protocol),
        group.members,
        number(group.lag),
        group.node,
        lag_time::seconds(group.lag_time),
    )
}

/// Formats a group for a terminal, which omits the last columns if the table is too wide.
fn row(group: &Group, protocol: Option<&str>) -> String {
    let is_partial = group.lag.is_some() && group.uncommitted_partitions.is_some();
    let mark = if is_partial { "+" } else { "" };
    let trend = lag_time::trend(group.lag_time, group.lost);
    format!(
        "group={} state={} members={} lag={}{mark} lag_time={} trend={trend} last_commit={} type={} \
         protocol_type={} coordinator={}",
        escape::value(&group.id),
        escape::value(&group.state),
        group.members,
        number(group.lag),
        lag_time::readable(group.lag_time),
        listing::time(group.last_commit_ms),
        escape::value(&group.group_type),
        optional(protocol),
        group.node,
    )
}

fn member_line(member: &Member) -> String {
    let assigned = member.assignment.iter().flat_map(|(topic, partitions)| {
        partitions
            .iter()
            .map(move |index| format!("{topic}-{index}"))
    });
    format!(
        "  member={} client_id={} host={} instance_id={} assignment={}",
        escape::value(&member.member_id),
        escape::value(&member.client_id),
        escape::value(&member.host),
        optional(member.instance_id.as_deref()),
        output::list(&assigned.collect::<Vec<_>>()),
    )
}

fn offset_line(offset: &GroupOffset) -> String {
    let time = if output::has_tables() {
        format!(" lag_time={}", lag_time::readable(offset.lag_time))
    } else {
        String::new()
    };
    format!(
        "  topic={} partition={} committed={} end_offset={} lag={}{time} member={}",
        escape::value(&offset.topic),
        offset.partition,
        number(offset.committed),
        number(offset.end_offset),
        number(offset.lag),
        optional(offset.member_id.as_deref()),
    )
}

fn describe(id: &str, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let query = json!({ "id": id });
    let mut unreachable = Vec::new();
    let description = Description {
        group: client.look_up("/api/v1/groups/show", &query)?,
        members: listing::all(&client, "/api/v1/groups/members", &query, &mut unreachable)?,
        offsets: listing::all(&client, "/api/v1/groups/offsets", &query, &mut unreachable)?,
        unreachable,
    };
    if let Some(count) = description.group.uncommitted_partitions {
        let partitions = output::counted(count, "partition");
        output::warn(&format!("the lag omits {partitions} without a commit"));
    }
    if description.group.lost > 0 {
        let records = output::counted(description.group.lost.unsigned_abs(), "record");
        output::warn(&format!(
            "the group may have lost up to {records}: that many offsets were deleted unread, \
             including any transaction markers"
        ));
    }
    output::show(options, &description, |description| {
        let mut lines = vec![line(&description.group)];
        lines.extend(description.members.iter().map(member_line));
        lines.extend(description.offsets.iter().map(offset_line));
        lines
    })
}

fn reset_lines(reset: &GroupReset) -> Vec<String> {
    let moves = reset.offsets.iter().map(|moved| {
        let topic = escape::value(&moved.topic);
        let previous = number(moved.previous);
        let partition = moved.partition;
        let offset = moved.offset;
        format!("  topic={topic} partition={partition} previous={previous} offset={offset}")
    });
    let count = output::counted(reset.offsets.len(), "offset");
    let group = escape::value(&reset.id);
    let summary = if reset.dry_run {
        format!("dry run: would reset {count} of group {group}")
    } else {
        format!("reset {count} of group {group}")
    };
    std::iter::once(summary).chain(moves).collect()
}

/// Sends `reset` as a dry run.
fn try_reset(client: &Client, reset: &ResetGroup) -> Result<GroupReset, CommandError> {
    let mut trial = serde_json::to_value(reset)?;
    trial["dry_run"] = json!(true);
    client.post("/api/v1/groups/reset", &trial)
}

/// Asks for confirmation if the `planned` reset would move committed offsets.
fn confirm_moves(planned: &GroupReset) -> Result<(), CommandError> {
    let mut effects = Vec::new();
    for (direction, effect) in [
        (Ordering::Greater, "skips unread records"),
        (Ordering::Less, "reads records again"),
    ] {
        let count = planned
            .offsets
            .iter()
            .filter_map(|moved| Some(moved.offset.cmp(&moved.previous?)))
            .filter(|found| *found == direction)
            .count();
        if count > 0 {
            let partitions = output::counted(count, "partition");
            effects.push(format!("{effect} in {partitions}"));
        }
    }
    if effects.is_empty() {
        return Ok(());
    }

    let id = escape::value(&planned.id);
    let effects = effects.join(" and ");
    confirm::ask(&format!(
        "This replaces the committed offsets of group {id}, which then {effects}."
    ))
}

/// Commits the offsets that the person has confirmed, and so skips no record that has arrived since.
fn reset_as_planned(
    client: &Client,
    mut reset: ResetGroup,
    planned: GroupReset,
) -> Result<GroupReset, CommandError> {
    reset.previewed = Some(planned.offsets);
    client.post("/api/v1/groups/reset", &reset)
}

/// Warns if the reset would create the group, which may be a typing mistake. If `asks` is set, a
/// terminal user must confirm.
fn announce_creation(client: &Client, reset: &ResetGroup, asks: bool) -> Result<(), CommandError> {
    let found = client.look_up::<Group>("/api/v1/groups/show", &json!({ "id": reset.id }));
    let Err(missing) = found else {
        return Ok(());
    };
    match missing.status() {
        Some(StatusCode::NOT_FOUND) => {}
        // The reset itself will report the missing right.
        Some(StatusCode::FORBIDDEN) => return Ok(()),
        _ => return Err(missing),
    }

    // A reset that fails creates nothing, so a dry run reports any error before the warning.
    try_reset(client, reset)?;
    let id = escape::value(&reset.id);
    let creates = if reset.dry_run {
        "would create"
    } else {
        "creates"
    };
    output::warn(&format!(
        "the reset {creates} group {id}, because {missing}"
    ));

    if asks {
        confirm::ask(&format!("This creates group {id}."))
    } else {
        Ok(())
    }
}

// === impl GroupAction ===

impl Action for GroupAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::List { search, page } => {
                let client = Client::new(options)?;
                let fetch = |(limit, cursor)| {
                    let query = json!({ "search": search, "limit": limit, "cursor": cursor });
                    client.look_up("/api/v1/groups", &query)
                };
                let hint = match search {
                    Some(_) => "no group id contains that text; try without --search",
                    None => {
                        "no groups that you may describe; start a Kafka consumer with a group.id, as in kcat -G"
                    }
                };
                page.list_or_hint(options, fetch, line, Some(hint))
            }
            Self::Delete(arguments) => arguments.run(options),
            Self::Config(arguments) => arguments.run(options),
            Self::Describe { group } => describe(group, options),
            Self::Reset(arguments) => {
                let body = ResetGroup {
                    id: arguments.group.clone(),
                    topic: arguments.topic.clone(),
                    partition: arguments.partition,
                    to: arguments.to,
                    previewed: None,
                    dry_run: arguments.dry_run,
                };
                let client = Client::new(options)?;
                let asks = !body.dry_run && arguments.confirmation.is_needed();
                if body.topic.is_some() {
                    announce_creation(&client, &body, asks)?;
                }
                let reset = if asks {
                    let planned = try_reset(&client, &body)?;
                    confirm_moves(&planned)?;
                    reset_as_planned(&client, body, planned)?
                } else {
                    client.post("/api/v1/groups/reset", &body)?
                };
                output::show(options, &reset, reset_lines)
            }
        }
    }
}
