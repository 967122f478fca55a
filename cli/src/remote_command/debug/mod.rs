//! `mainstem debug` collects the diagnostic files of all nodes into one archive for a bug report.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Subcommand;
use flate2::{Compression, write::GzEncoder};
use mainstem_admin_types::{
    common::Unreachable,
    debug::{Content, File, ReadFile},
};
use mainstem_env::Env;
use mainstem_process::escape;
use serde::{Deserialize, Serialize};

use super::{Action, CommandError, client::Client, options::ConnectionOptions, output};

/// The top-level directory in the archive.
const ROOT: &str = "mainstem-debug";

#[derive(Debug, Subcommand)]
pub(crate) enum DebugAction {
    /// Write one archive for a bug report, with the version, effective configuration, status,
    /// metrics, metadata and recent warnings of every node.
    ///
    /// It holds no passwords, keys, tokens or message contents. It does name hosts, paths, topics,
    /// groups and clients. A node that does not answer is named in a warning and left out, and the
    /// command succeeds. With security it needs Alter on Cluster.
    Bundle {
        /// The file to write. It must not exist [default: mainstem-debug-TIME.tar.gz].
        #[arg(value_parser = mainstem_process::settings::path())]
        file: Option<PathBuf>,
        /// Include the ACLs, which show who may do what. Security must be on.
        #[arg(long)]
        acls: bool,
    },
}

/// The field of `/cluster/status` that the command needs.
#[derive(Deserialize)]
struct AskedNode {
    node_id: i32,
}

/// The field of a `/cluster/nodes` item that the command needs.
#[derive(Deserialize)]
struct ListedNode {
    node: i32,
}

/// The archive's `manifest.json`, which lists what is included and what is missing.
#[derive(Serialize)]
struct Manifest {
    command_version: &'static str,
    created_ms: u64,
    asked_node: i32,
    /// The nodes whose files are all included.
    nodes: Vec<i32>,
    /// The nodes that failed. Files received before the failure are included.
    unreachable: Vec<Unreachable>,
    /// The files whose last lines are cut off.
    truncated: Vec<String>,
}

/// The command's output.
#[derive(Serialize)]
struct Summary {
    file: String,
    #[serde(flatten)]
    manifest: Manifest,
}

impl Action for DebugAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let Self::Bundle { file, acls } = self;
        let client = Client::new(options)?;

        let created_ms = u64::try_from(Env::real().wall_ms()).unwrap_or(0);
        let default = || PathBuf::from(format!("{ROOT}-{}.tar.gz", created_ms / 1000));
        let path = file.clone().unwrap_or_else(default);
        let out = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(|error| CommandError::file(&path, error))?;

        let manifest = write(&client, &path, out, created_ms, *acls).inspect_err(|_| {
            // An incomplete archive is useless. Cleanup errors are ignored, so that the original
            // error is reported.
            let _ = fs::remove_file(&path);
        })?;

        for Unreachable { node, error } in &manifest.unreachable {
            output::warn(&format!("files of node {node} are missing: {error}"));
        }
        for name in &manifest.truncated {
            output::warn(&format!("{name} is too large, and lacks its last lines"));
        }

        let file = path.display().to_string();
        output::show(options, &Summary { file, manifest }, |summary| {
            vec![format!(
                "wrote file={} nodes={} unreachable={}",
                escape::value(&summary.file),
                summary.manifest.nodes.len(),
                summary.manifest.unreachable.len()
            )]
        })
    }
}

fn write(
    client: &Client,
    path: &Path,
    out: fs::File,
    created_ms: u64,
    has_acls: bool,
) -> Result<Manifest, CommandError> {
    let failed = |error: io::Error| CommandError::file(path, error);
    let AskedNode { node_id } = client.get("/api/v1/cluster/status")?;
    let listed: Vec<ListedNode> = client.get("/api/v1/cluster/nodes")?;
    let others = listed
        .iter()
        .map(|entry| entry.node)
        .filter(|id| *id != node_id);

    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    let mut add = |name: &str, text: &str| {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(created_ms / 1000);
        header.set_size(text.len() as u64);
        archive
            .append_data(&mut header, format!("{ROOT}/{name}"), text.as_bytes())
            .map_err(failed)
    };

    let mut manifest = Manifest {
        command_version: env!("CARGO_PKG_VERSION"),
        created_ms,
        asked_node: node_id,
        nodes: Vec::new(),
        unreachable: Vec::new(),
        truncated: Vec::new(),
    };

    if has_acls {
        let acls: serde_json::Value = client.get("/api/v1/acls")?;
        let text = escape::json(&serde_json::to_string_pretty(&acls)?) + "\n";
        add("acls.json", &text)?;
    }

    'nodes: for node in std::iter::once(node_id).chain(others) {
        for (file, name) in File::ALL {
            let read = client.post::<Content>("/api/v1/debug/file", &ReadFile { node, file });
            let content = match read {
                Ok(content) => content,
                // An error of the asked node, such as a missing right, would repeat for every other
                // node.
                Err(error) if node == node_id => return Err(error),
                // The node's remaining files are skipped, so that a silent node costs only one
                // timeout.
                Err(error) => {
                    let error = error.to_string();
                    manifest.unreachable.push(Unreachable { node, error });
                    continue 'nodes;
                }
            };

            let name = format!("node-{node}/{name}");
            add(&name, &content.text)?;
            if content.truncated {
                manifest.truncated.push(name);
            }
        }
        manifest.nodes.push(node);
    }

    manifest.nodes.sort_unstable();
    let text = escape::json(&serde_json::to_string_pretty(&manifest)?) + "\n";
    add("manifest.json", &text)?;

    let out = archive
        .into_inner()
        .and_then(GzEncoder::finish)
        .map_err(failed)?;
    out.sync_all().map_err(failed)?;
    Ok(manifest)
}
