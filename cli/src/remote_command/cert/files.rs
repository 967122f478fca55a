//! Writes certificates to files, so that a failure leaves no half of a file.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown},
    path::Path,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_env::Env;
use rustix::{
    fs::{XattrFlags, fremovexattr, fsetxattr, getxattr},
    io::Errno,
};

use crate::remote_command::CommandError;

/// The largest key, request or keystore that is read.
pub(super) const BYTES_MAX: u64 = 4 << 20;
pub(super) const PRIVATE: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
/// The bytes whose base64 fills one line of PEM.
const LINE_BYTES: usize = 48;
/// The extended attribute that holds a file's POSIX ACL.
const ACL: &str = "system.posix_acl_access";
/// The largest extended attribute of Linux.
const ACL_BYTES_MAX: usize = 64 << 10;

pub(super) fn pem(der: &[u8]) -> String {
    format!("{BEGIN}{}{END}\n", between_markers(der))
}

fn between_markers(der: &[u8]) -> String {
    let lines = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line));
    format!("\n{}\n", lines.collect::<Vec<_>>().join("\n"))
}

/// Replaces one certificate in a PEM file, and keeps all else. Returns `None` if the file lacks
/// `old` in PEM form.
pub(super) fn with_certificate(file: &[u8], old: &[u8], new: &[u8]) -> Option<String> {
    let text = str::from_utf8(file).ok()?;
    let old = STANDARD.encode(old);
    let sections = text.split(BEGIN).filter_map(|rest| rest.split_once(END));
    let mut bodies = sections.map(|(body, _)| body);
    let body = bodies.find(|body| body.split_whitespace().collect::<String>() == old)?;
    Some(text.replace(body, &between_markers(new)))
}

/// Creates a file, and never overwrites one.
pub(super) fn create(path: &Path, mode: u32, text: &str) -> Result<(), CommandError> {
    write_new(path, mode, text, |_| Ok(())).map_err(|error| CommandError::file(path, error))
}

/// Replaces a file atomically, and keeps its owner, mode and ACL. A symbolic link stays a link.
pub(super) fn replace(path: &Path, text: &str) -> Result<(), CommandError> {
    let replace = || -> io::Result<()> {
        let path = fs::canonicalize(path)?;
        let name = format!(".renewed-{:016x}", Env::real().random_u64());
        let temporary = path.with_file_name(name);
        write_new(&temporary, PRIVATE, text, |file| copy_access(&path, file))?;
        fs::rename(&temporary, &path).inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        File::open(path.parent().unwrap_or(&path))?.sync_all()
    };
    replace()
        .map_err(|error| CommandError::file(path, format!("failed to replace the file: {error}")))
}

fn write_new(
    path: &Path,
    mode: u32,
    text: &str,
    prepare: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    let written = prepare(&file).and_then(|()| file.write_all(text.as_bytes()));
    let synced = written.and_then(|()| file.sync_all());
    synced.inspect_err(|_| drop(fs::remove_file(path)))
}

fn copy_access(from: &Path, to: &File) -> io::Result<()> {
    let old = fs::metadata(from)?;
    fchown(to, Some(old.uid()), Some(old.gid()))?;
    let mut acl = vec![0; ACL_BYTES_MAX];
    let copied = match getxattr(from, ACL, &mut acl[..]) {
        Ok(length) => fsetxattr(to, ACL, &acl[..length], XattrFlags::empty()),
        // The new file may have inherited an ACL from its directory.
        Err(Errno::NODATA) => fremovexattr(to, ACL),
        Err(error) => Err(error),
    };
    if !matches!(copied, Err(Errno::NODATA | Errno::NOTSUP)) {
        copied?;
    }
    to.set_permissions(old.permissions())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_certificate_changes_however_its_lines_end() {
        let (old, other, new) = ([1; 100], [2; 100], [3; 100]);
        let typed = pem(&old).replace('\n', "\r\n  ");
        let file = format!("key\n{}{typed}", pem(&other));
        let expected = format!("key\n{}{}\r\n  ", pem(&other), pem(&new).trim_end());
        assert_eq!(
            with_certificate(file.as_bytes(), &old, &new),
            Some(expected)
        );
        assert_eq!(with_certificate(file.as_bytes(), &new, &old), None);
    }
}
