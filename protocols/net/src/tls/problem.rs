//! The faults of keystores, truststores and revocation lists.

use mainstem_config::NotText;

/// The reason why a TLS file is unusable. The text follows the file's name in
/// [`TlsError::File`](super::TlsError::File).
#[derive(Debug, Hash, thiserror::Error)]
pub(super) enum FileProblem {
    #[error("it has more than {0} bytes")]
    TooLarge(usize),
    #[error("failed to read it: {0}")]
    Unreadable(String),
    #[error("it is empty")]
    Empty,
    #[error(transparent)]
    Text(NotText),
    #[error("it is not PEM: it has no line that begins with -----BEGIN")]
    NotPem,
    #[error("it is truncated: its BEGIN and END lines do not pair up")]
    Truncated,
    #[error("a section is not valid base64")]
    Base64,
    #[error("a BEGIN or END line is malformed")]
    Marker,
    #[error(
        "it is a Java keystore, not PEM: convert it with `keytool -importkeystore -srckeystore \
         FILE -destkeystore store.p12 -deststoretype PKCS12` and `openssl pkcs12 -in store.p12 -nodes -out FILE.pem`"
    )]
    JavaKeystore,
    #[error(
        "it is DER, not PEM: convert it with `openssl {command} -inform DER -in FILE -out FILE.pem`"
    )]
    Der { command: &'static str },
    #[error("it has no {0}")]
    Missing(&'static str),
    #[error("it has {0} private keys, expected one")]
    KeyCount(usize),
    #[error(
        "it is PKCS#12 and does not open: set ssl.keystore.password or ssl.truststore.password to its \
         password, or if it is encrypted with RC2, convert it with `openssl pkcs12 -legacy -in FILE -nodes \
         -out FILE.pem`"
    )]
    Pkcs12,
    #[error(
        "the private key is encrypted and does not open: set ssl.key.password to its \
         password, or decrypt it with `openssl pkey -in FILE -out key.pem`"
    )]
    EncryptedKey,
    #[error("certificate {0} is not valid X.509")]
    InvalidCertificate(usize),
    #[error("list {0} is not a valid CRL")]
    InvalidCrl(usize),
    #[error("list {0} is an indirect CRL, which is not supported")]
    IndirectCrl(usize),
    #[error("the list of '{issuer}' is not signed by that CA of the truststore")]
    CrlSignature { issuer: String },
}
