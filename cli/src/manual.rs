//! `mainstem completions` and `mainstem man`, generated from the definition of the command line.

use std::{
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
};

use clap::{Command, CommandFactory as _, ValueEnum};
use clap_mangen::Man;
use mainstem_process::escape;

use crate::{arguments::Cli, help};

/// The footer of every page.
const SOURCE: &str = concat!("Mainstem ", env!("CARGO_PKG_VERSION"));

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Prints the completion script of `shell`.
pub(crate) fn completions(shell: Shell) -> ExitCode {
    let generator = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    // The script is generated into memory, because the generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(generator, &mut Cli::command(), "mainstem", &mut script);
    let mut stdout = io::stdout().lock();
    match stdout.write_all(&script).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            failed("standard output", &error)
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Writes `mainstem.1` and a page for each subcommand, such as `mainstem-topic-list.1`.
pub(crate) fn man(directory: &Path) -> ExitCode {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    match std::fs::create_dir_all(directory).and_then(|()| write_pages(&command, directory)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&directory.to_string_lossy(), &error),
    }
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    // An empty date would vanish from the title line and shift the other fields. A real date would
    // make the pages differ between builds.
    let page = Man::new(command.clone().override_usage(synopsis(command)))
        .title(name.to_uppercase())
        .date("\"\"")
        .source(SOURCE)
        .manual("Mainstem Manual");
    let mut text = Vec::new();
    page.render(&mut text)?;

    writeln!(text, ".SH EXAMPLES\n.nf")?;
    for example in help::examples(command.get_bin_name().unwrap_or(name)) {
        // roff would print a hyphen and a curly quote, which a shell does not accept.
        writeln!(
            text,
            "{}",
            example.replace('-', r"\-").replace('\'', r"\(aq")
        )?;
    }
    writeln!(text, ".fi")?;

    std::fs::write(directory.join(page.get_filename()), text)?;
    let mut shown = command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set());
    shown.try_for_each(|subcommand| write_pages(subcommand, directory))
}

/// Returns clap's usage with every option and its value in place of `[OPTIONS]`. The synopsis of
/// clap_mangen would omit the values.
fn synopsis(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let mut options: Vec<_> = command
        .get_arguments()
        .filter(|option| !option.is_positional() && !option.is_hide_set())
        .map(ToString::to_string)
        .collect();
    // The usage already has the required options.
    options.retain(|option| !usage.contains(option));

    let options = format!("[{}]", options.join("] ["));
    let usage = usage.trim_start_matches("Usage: ");
    usage.replace("[OPTIONS]", &options)
}

fn failed(target: &str, error: &io::Error) -> ExitCode {
    eprintln!("mainstem: {}: {error}", escape::line(target));
    ExitCode::FAILURE
}
