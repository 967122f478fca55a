//! `mainstem init` creates the directory from which a secured node starts.

pub(crate) mod certificates;
mod texts;

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    net::IpAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use mainstem_broker::security::generate_password;
use mainstem_env::Env;
use mainstem_process::escape;
use rustls::pki_types::DnsName;

use self::texts::Deployment;

const PUBLIC: u32 = 0o644;
/// The mode of the configuration, which may get the cluster's secret.
const OWNER_AND_GROUP: u32 = 0o640;
const PRIVATE: u32 = 0o600;

#[derive(Debug, Args)]
pub(crate) struct InitArguments {
    /// The directory for the configuration, the certificates and the data. Created if missing.
    #[arg(value_parser = mainstem_process::settings::path())]
    dir: PathBuf,
    /// A host name or IP address by which clients reach the node. The node then listens on all
    /// interfaces instead of loopback. May be repeated; the first is advertised to Kafka clients.
    #[arg(long = "host", value_name = "NAME", value_parser = host)]
    hosts: Vec<String>,
    /// Print JSON instead of text.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, thiserror::Error)]
enum InitError {
    #[error("{} exists already; nothing was written", .0.display())]
    Exists(PathBuf),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{}: the path is not valid UTF-8", .0.display())]
    NotUnicode(PathBuf),
    #[error("failed to create certificates: {0}")]
    Certificates(#[from] rcgen::Error),
}

struct NewFile {
    name: &'static str,
    mode: u32,
    content: String,
}

/// Runs the command. The exit code is 0 on success, and 1 if nothing was written.
pub(crate) fn run(arguments: &InitArguments) -> ExitCode {
    match init(&Env::real(), arguments) {
        Ok(next_steps) => {
            // A closed standard output is not a failure.
            let _ = io::stdout().write_all(next_steps.as_bytes());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("mainstem: {}", escape::line(&error.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn init(env: &Env, arguments: &InitArguments) -> Result<String, InitError> {
    let dir = std::path::absolute(&arguments.dir).map_err(at(&arguments.dir))?;
    let dir: PathBuf = dir.components().collect();
    let not_unicode = || InitError::NotUnicode(dir.clone());
    let deployment = Deployment {
        dir: dir.to_str().ok_or_else(not_unicode)?,
        hosts: &arguments.hosts,
        password: &generate_password(&*env.random),
    };

    let issued = certificates::issue(env, &arguments.hosts)?;
    let files = [
        ("mainstem.toml", OWNER_AND_GROUP, deployment.configuration()),
        ("ca.pem", PUBLIC, issued.ca_certificate),
        ("ca.key", PRIVATE, issued.ca_key),
        ("node.pem", PRIVATE, issued.node),
        (
            "admin.password",
            PRIVATE,
            format!("{}\n", deployment.password),
        ),
        ("client.properties", PRIVATE, deployment.client_properties()),
    ];
    let files = files.map(|(name, mode, content)| NewFile {
        name,
        mode,
        content,
    });
    create_all(&dir, &files)?;

    Ok(if arguments.json {
        deployment.json(&files.map(|file| file.name))
    } else {
        deployment.next_steps()
    })
}

/// Creates all files or none, and never overwrites a file.
fn create_all(dir: &Path, files: &[NewFile]) -> Result<(), InitError> {
    let mut paths = files.iter().map(|file| dir.join(file.name));
    if let Some(path) = paths.find(|path| path.symlink_metadata().is_ok()) {
        return Err(InitError::Exists(path));
    }

    fs::create_dir_all(dir).map_err(at(dir))?;
    let mut created = Vec::new();
    let written = files.iter().try_for_each(|file| {
        let path = dir.join(file.name);
        let mut open = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(file.mode)
            .open(&path)
            .map_err(at(&path))?;
        created.push(path.clone());
        open.write_all(file.content.as_bytes())
            .and_then(|()| open.sync_all())
            .map_err(at(&path))
    });

    if written.is_err() {
        for path in created {
            // Cleanup errors are ignored, so that the original error is reported.
            let _ = fs::remove_file(path);
        }
    }
    written
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> InitError {
    let path = path.to_owned();
    move |source| InitError::Io { path, source }
}

/// Normalises a host: a name becomes lower case, and an IP address loses the brackets.
pub(crate) fn host(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let bare = text.trim_start_matches('[').trim_end_matches(']');
    match bare.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => Err("clients cannot connect to this address"),
        Ok(address) => Ok(address.to_string()),
        Err(_) => DnsName::try_from(text)
            .map(|_| text.trim_end_matches('.').to_ascii_lowercase())
            .map_err(|_| "expected a host name or an IP address, without a scheme or a port"),
    }
}
