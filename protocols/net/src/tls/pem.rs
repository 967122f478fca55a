//! The contents of PEM files. An error is the text for [`TlsError::File`](super::TlsError::File).

use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
    pem::{Error, PemObject},
};

const JKS: &str = "it is a Java keystore, not PEM: convert it with `keytool -importkeystore -srckeystore \
    FILE -destkeystore store.p12 -deststoretype PKCS12` and `openssl pkcs12 -in store.p12 -nodes -out FILE.pem`";

/// One or more certificates, in their order.
pub(super) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = text(bytes, "x509")?;
    // The parser decodes the keys that it skips, and an encrypted one has headers that are no base64.
    let is_header = |line: &&str| line.starts_with("Proc-Type:") || line.starts_with("DEK-Info:");
    let lines: Vec<_> = text.lines().filter(|line| !is_header(line)).collect();
    sections(&lines.join("\n"), "certificate (BEGIN CERTIFICATE)")
}

/// One or more revocation lists.
pub(super) fn crls(bytes: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    sections(&text(bytes, "crl")?, "revocation list (BEGIN X509 CRL)")
}

/// The only private key, unencrypted: PKCS#8, PKCS#1 or SEC1.
pub(super) fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = text(bytes, "pkey")?;
    let what = "private key (BEGIN PRIVATE KEY, RSA PRIVATE KEY or EC PRIVATE KEY)";
    match <[_; 1]>::try_from(sections(&text, what)?) {
        Ok([key]) => Ok(key),
        Err(keys) => Err(format!("it has {} private keys, expected one", keys.len())),
    }
}

/// Returns the file's text without the artefacts of editors and `cat`: byte order marks,
/// indentation and joined markers.
/// `command` is the `openssl` command that converts DER of the expected kind.
pub(super) fn text(bytes: &[u8], command: &str) -> Result<String, String> {
    let text = String::from_utf8_lossy(bytes).replace('\u{feff}', "");
    if text.contains("-----BEGIN ") {
        let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
        return Ok(text.lines().map(str::trim).collect::<Vec<_>>().join("\n"));
    }
    Err(match bytes {
        [] => "it is empty".to_owned(),
        [0xfe, 0xed, 0xfe, 0xed, ..] | [0xce, 0xce, 0xce, 0xce, ..] => JKS.to_owned(),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "it is UTF-16: save it as ASCII or UTF-8".to_owned(),
        [0x30, ..] => format!(
            "it is DER, not PEM: convert it with `openssl {command} -inform DER -in FILE -out FILE.pem`"
        ),
        _ => "it is not PEM: it has no line that begins with -----BEGIN".to_owned(),
    })
}

fn sections<T: PemObject>(text: &str, what: &str) -> Result<Vec<T>, String> {
    // The parser would join a section that was cut short with the next.
    if text.matches("-----BEGIN ").count() != text.matches("-----END ").count() {
        return Err("it is truncated: its BEGIN and END lines do not pair up".to_owned());
    }
    // The parser's own messages may quote the file.
    match T::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<T>, _>>() {
        Ok(found) if found.is_empty() => Err(format!("it has no {what}")),
        Ok(found) => Ok(found),
        Err(Error::Base64Decode(_)) => Err("a section is not valid base64".to_owned()),
        Err(_) => Err("a BEGIN or END line is malformed".to_owned()),
    }
}
