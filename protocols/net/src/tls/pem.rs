//! The contents of PEM files.

use mainstem_config::decode_text;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
    pem::{Error, PemObject},
};

use super::problem::FileProblem;

/// One or more certificates, in their order.
pub(super) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, FileProblem> {
    let text = text(bytes, "x509")?;
    // The parser decodes the keys that it skips, and an encrypted one has headers that are no base64.
    let is_header = |line: &&str| line.starts_with("Proc-Type:") || line.starts_with("DEK-Info:");
    let lines: Vec<_> = text.lines().filter(|line| !is_header(line)).collect();
    sections(&lines.join("\n"), "certificate (BEGIN CERTIFICATE)")
}

/// One or more revocation lists.
pub(super) fn crls(
    bytes: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, FileProblem> {
    sections(&text(bytes, "crl")?, "revocation list (BEGIN X509 CRL)")
}

/// The only private key, unencrypted: PKCS#8, PKCS#1 or SEC1.
pub(super) fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, FileProblem> {
    let text = text(bytes, "pkey")?;
    let what = "private key (BEGIN PRIVATE KEY, RSA PRIVATE KEY or EC PRIVATE KEY)";
    match <[_; 1]>::try_from(sections(&text, what)?) {
        Ok([key]) => Ok(key),
        Err(keys) => Err(FileProblem::KeyCount(keys.len())),
    }
}

/// Returns the file's text without the artefacts of editors and `cat`: byte order marks,
/// indentation and joined markers.
/// `command` is the `openssl` command that converts DER of the expected kind.
pub(super) fn text(bytes: &[u8], command: &'static str) -> Result<String, FileProblem> {
    let text = match decode_text(bytes) {
        Ok(text) if text.contains("-----BEGIN ") => text,
        decoded => {
            return Err(match bytes {
                [] => FileProblem::Empty,
                [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => {
                    FileProblem::JavaKeystore
                }
                [0x30, ..] => FileProblem::Der { command },
                _ => decoded.err().map_or(FileProblem::NotPem, FileProblem::Text),
            });
        }
    };

    // Each of the files that were joined may have had a byte order mark.
    let text = text
        .replace('\u{feff}', "")
        .replace("----------BEGIN ", "-----\n-----BEGIN ");
    Ok(text.lines().map(str::trim).collect::<Vec<_>>().join("\n"))
}

fn sections<T: PemObject>(text: &str, what: &'static str) -> Result<Vec<T>, FileProblem> {
    // The parser would join a section that was cut short with the next.
    if text.matches("-----BEGIN ").count() != text.matches("-----END ").count() {
        return Err(FileProblem::Truncated);
    }
    // The parser's own messages may quote the file.
    match T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<T>, _>>() {
        Ok(found) if found.is_empty() => Err(FileProblem::Missing(what)),
        Ok(found) => Ok(found),
        Err(Error::Base64Decode(_)) => Err(FileProblem::Base64),
        Err(_) => Err(FileProblem::Marker),
    }
}
