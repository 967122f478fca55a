//! The command line of `mainstem`: argument parsing, and every command except `serve`.
//!
//! Most commands call the admin API of a running node (`remote_command`). Four commands need a
//! node's code in the same process, which the binary supplies through [`Wiring`].

mod arguments;
mod config_command;
mod container;
mod help;
mod init;
mod log_command;
mod manual;
mod near_miss;
mod remote_command;
mod temporary;
mod units;

use std::{io::Write as _, process::ExitCode};

use clap::error::ErrorKind;
use mainstem_config::Config;
use mainstem_demo::demo::DemoArguments;
use mainstem_env::{BoxFuture, Env};
use mainstem_import::StartNode;
use mainstem_process::commit;

use self::arguments::Command;
pub use self::{arguments::ServeArguments, temporary::TemporaryNode};

/// Returns a message for each configured file that a node could not use.
pub type UnusableFiles = for<'a> fn(&'a Env, &'a Config) -> BoxFuture<'a, Vec<String>>;

/// The functions that the binary supplies, because only the binary wires up a node.
pub struct Wiring {
    /// Runs `mainstem serve`.
    pub serve: fn(&ServeArguments) -> ExitCode,
    /// Runs `mainstem serve --temporary`.
    pub serve_temporary: fn(TemporaryNode) -> ExitCode,
    /// Runs `mainstem demo`.
    pub demo: fn(&DemoArguments) -> ExitCode,
    /// Starts the node that `mainstem import` fills.
    pub start_import_node: StartNode,
    /// Checks the files for `mainstem config check`.
    pub unusable_files: UnusableFiles,
}

/// Prints a usage error, the help or the version, and exits.
fn exit(error: &clap::Error) -> ! {
    let _ = error.print();
    // Scripts parse the version on standard output, so the commit goes to standard error.
    if let (ErrorKind::DisplayVersion, Some(commit)) = (error.kind(), commit::get()) {
        let _ = writeln!(std::io::stderr(), "commit {commit}");
    }
    std::process::exit(error.exit_code())
}

/// Parses the process's arguments, runs the command and returns the exit code.
pub fn run(wiring: &Wiring) -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let parsed = if words.get(1).is_some_and(|word| word == container::NAME) {
        container::try_parse(words)
    } else {
        arguments::try_parse(words)
    };
    match parsed.unwrap_or_else(|error| exit(&error)).command {
        Command::Demo(arguments) => (wiring.demo)(&arguments),
        Command::Bench(arguments) => mainstem_demo::bench::run(&arguments),
        Command::Init(arguments) => init::run(&arguments),
        Command::Import(command) => mainstem_import::run(&command, wiring.start_import_node),
        Command::Serve(command) => command.run(wiring),
        Command::Config(command) => config_command::run(&command, wiring.unusable_files),
        Command::Topic(command) => command.run(),
        Command::Group(command) => command.run(),
        Command::User(command) => command.run(),
        Command::Acl(command) => command.run(),
        Command::Schema(command) => command.run(),
        Command::Quota(command) => command.run(),
        Command::Ban(command) => command.run(),
        Command::Cert(command) => command.run(),
        Command::Link(command) => command.run(),
        Command::Mqtt(command) => command.run(),
        Command::Cluster(command) => command.run(),
        Command::Export(command) => remote_command::exit_code(command.run()),
        Command::Diff(command) => remote_command::exit_code(command.run()),
        Command::Apply(command) => remote_command::exit_code(command.run()),
        Command::Backup(command) => remote_command::exit_code(command.run()),
        Command::Restore(command) => remote_command::exit_code(command.run()),
        Command::Tier(command) => command.run(),
        Command::Debug(command) => command.run(),
        Command::Profile(command) => command.run(),
        Command::Log(command) => log_command::run(&command),
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { directory } => manual::man(&directory),
    }
}
