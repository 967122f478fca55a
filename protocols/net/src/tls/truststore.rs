//! Reads a truststore, which may consist of several files and directories. The functions here
//! block.

use std::{
    io,
    path::{Path, PathBuf},
};

use mainstem_env::Env;

/// Concatenates all files that `location` stands for. If no such path exists, `location` is read as
/// a colon-separated list.
pub(super) fn read(env: &Env, location: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let places: Vec<PathBuf> = if env.fs.exists(location)? {
        vec![location.to_owned()]
    } else {
        std::env::split_paths(location).collect()
    };
    let mut bytes = Vec::new();
    for file in places.into_iter().flat_map(|place| files_of(env, place)) {
        if !bytes.is_empty() {
            bytes.push(b'\n');
        }
        let left = bytes_max.saturating_sub(bytes.len());
        bytes.extend(env.fs.read(&file, left)?);
    }
    Ok(bytes)
}

/// Lists the certificate files of a directory. A path that cannot be listed counts as a file, so
/// that reading it reports the error.
fn files_of(env: &Env, place: PathBuf) -> Vec<PathBuf> {
    let Ok(entries) = env.fs.read_dir(&place) else {
        return vec![place];
    };
    let hashed = entries.iter().filter(|entry| is_hashed(&entry.name));
    let files = hashed.map(|entry| place.join(&entry.name));
    // The link to a CA that was removed may still be there.
    files
        .filter(|file| env.fs.exists(file).unwrap_or(true))
        .collect()
}

/// Whether `openssl rehash` gives a certificate such a name. OpenSSL reads no other file of a directory.
fn is_hashed(name: &str) -> bool {
    name.split_once('.').is_some_and(|(hash, number)| {
        hash.len() == 8 && u32::from_str_radix(hash, 16).is_ok() && number.parse::<u32>().is_ok()
    })
}
