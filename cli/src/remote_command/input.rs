//! Reads the commands' inputs: passwords, certificates, payloads and files to import. Any input may
//! be a pipe, which `Env`'s file system does not open.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, IsTerminal as _, Read},
    path::Path,
    sync::OnceLock,
};

use mainstem_broker::STORED_PACKET_BYTES_MAX;
use mainstem_config::{PASSWORD_BYTES_MAX, decode_text, password_of_file};
use mainstem_process::escape;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use rustls::pki_types::{CertificateDer, pem::PemObject as _};

use super::CommandError;

/// The maximum size of a PEM file.
const PEM_BYTES_MAX: u64 = 16 << 20;
/// The maximum size of a file to import: about seven million users.
const IMPORT_BYTES_MAX: u64 = 1 << 30;

/// Reads a password from the first line of standard input.
pub(super) fn password_stdin() -> Result<String, CommandError> {
    let line = first_line(io::stdin().lock()).map_err(|error| error.to_string());
    let text = |line| String::from_utf8(line).map_err(|_| "the password is not UTF-8".to_owned());
    line.and_then(text).map_err(CommandError::Input)
}

/// Reads a password from the first line of a file. As in the node, the password need not be text.
pub(super) fn password_file(path: &Path) -> Result<Vec<u8>, CommandError> {
    let line = File::open(path).and_then(|file| first_line(BufReader::new(file)));
    line.map_err(|error| CommandError::file(path, error))
}

/// Asks the terminal for the password of `user`. Returns `None` without a terminal. Standard input
/// is left alone, because that input may hold records.
pub(super) fn password_prompt(user: &str) -> Result<Option<Vec<u8>>, CommandError> {
    const TERMINAL: &str = "/dev/tty";
    /// A command may connect several times, and must ask only once.
    static TYPED: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(password) = TYPED.get() {
        return Ok(Some(password.clone()));
    }

    let terminal = io::stderr().is_terminal().then(|| File::open(TERMINAL));
    let Some(Ok(terminal)) = terminal else {
        return Ok(None);
    };

    let prompt = format!("Password of {}: ", escape::value(user));
    let password = hidden_line(&terminal, &prompt)
        .map_err(|error| CommandError::file(Path::new(TERMINAL), error))?;
    Ok(Some(TYPED.get_or_init(|| password).clone()))
}

/// Prints `prompt`, and reads a line that the terminal does not echo.
fn hidden_line(terminal: &File, prompt: &str) -> io::Result<Vec<u8>> {
    let echoing = tcgetattr(terminal)?;
    let mut silent = echoing.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(terminal, OptionalActions::Flush, &silent)?;
    eprint!("{prompt}");
    let line = first_line(BufReader::new(terminal));
    tcsetattr(terminal, OptionalActions::Now, &echoing)?;
    eprintln!();
    line
}

/// Reads the certificates of a PEM file. Fails if there is none.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CommandError> {
    let bytes = read(path, PEM_BYTES_MAX)?;
    let pem = decode_text(&bytes).map_err(|error| CommandError::file(path, error))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    // The parser's errors are dropped, because they quote the file, which may hold a key.
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| CommandError::file(path, "expected certificates in PEM format"))
}

/// Reads the node's certificate from the node's keystore.
pub(super) fn own_certificate(
    path: &Path,
    password: Option<&str>,
) -> Result<CertificateDer<'static>, CommandError> {
    let password = mainstem_net::Password::new(password);
    mainstem_net::own_certificate(&read(path, PEM_BYTES_MAX)?, &password)
        .map_err(|problem| CommandError::file(path, problem))
}

pub(super) fn import_file(path: &Path) -> Result<Vec<u8>, CommandError> {
    read(path, IMPORT_BYTES_MAX)
}

/// Reads a message payload: a whole file, or all of standard input.
pub(super) fn payload(file: Option<&Path>) -> Result<Vec<u8>, CommandError> {
    let bytes_max = STORED_PACKET_BYTES_MAX as u64;
    match file {
        Some(path) => read(path, bytes_max),
        None => read_all(io::stdin().lock(), bytes_max)
            .map_err(|error| CommandError::Input(error.to_string())),
    }
}

/// Parses a `NAME=VALUE` option for clap.
pub(super) fn name_and_value(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub(super) fn read(path: &Path, bytes_max: u64) -> Result<Vec<u8>, CommandError> {
    let bytes = File::open(path).and_then(|file| read_all(file, bytes_max));
    bytes.map_err(|error| CommandError::file(path, error))
}

fn read_all(source: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        let reason = format!("the file is larger than {bytes_max} bytes");
        return Err(io::Error::other(reason));
    }
    Ok(bytes)
}

/// Reads a password, and nothing after its line, because the source may stay open.
fn first_line(source: impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    // Reading twice the limit leaves room for the bytes that are stripped.
    let mut source = source.take(2 * PASSWORD_BYTES_MAX as u64);
    source.read_until(b'\n', &mut line)?;

    let password = password_of_file(&line).map_err(io::Error::other)?;
    Ok(password.to_vec())
}
