//! Reads PEM certificates and private keys, tolerating the changes that editors and shells make.
//!
//! Errors from the PEM parser quote their input, and any file may contain a private key. We
//! therefore never pass these errors on. A [`Problem`] has a fixed message and no source.

use rustls::pki_types::pem::{Error as ParseError, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// The reason a file cannot be used, along with how to fix it.
#[derive(Debug, thiserror::Error)]
pub(super) enum Problem {
    #[error(
        "the certificate is binary (DER), and not PEM: convert it with `openssl x509 -inform der`, \
         or a .p12 or .pfx file with `openssl pkcs12 -nokeys`"
    )]
    BinaryCertificate,
    #[error(
        "the key is binary (DER), and not PEM: convert it with `openssl pkey -inform der`, or a \
         .p12 or .pfx file with `openssl pkcs12 -nocerts -nodes`"
    )]
    BinaryKey,
    #[error("the key is encrypted: decrypt it with `openssl pkey -in ENCRYPTED -out PLAIN`")]
    EncryptedKey,
    #[error(
        "the PEM has lost its line breaks: in a shell, put the variable in quotes, as in \
         `echo \"$PEM\"`; if the text contains `\\n`, replace each by a line break"
    )]
    OneLine,
    #[error("the PEM was cut short or changed: copy it again, up to and including its END line")]
    Damaged,
    #[error(
        "there is no certificate in the PEM: pass the content of a file with a line \
         `-----BEGIN CERTIFICATE-----`, not its name"
    )]
    NoCertificate,
    #[error(
        "there is no private key in the PEM: pass the content of a file with a line such as \
         `-----BEGIN PRIVATE KEY-----`, not its name"
    )]
    NoKey,
    #[error(
        "there is a private key in place of a certificate: if the files are mixed up, swap them"
    )]
    KeyForCertificate,
    #[error(
        "there is a certificate in place of a private key: if the files are mixed up, swap them"
    )]
    CertificateForKey,
}

/// Returns the certificates in a file, in order. Fails if there are none.
pub(super) fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, Problem> {
    let text = normalize(file);
    check_line_breaks(&text)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match found {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ if is_der(file) => Err(Problem::BinaryCertificate),
        _ if has_key(&text) && !has_certificate(&text) => Err(Problem::KeyForCertificate),
        Ok(_) => Err(Problem::NoCertificate),
        Err(_) => Err(Problem::Damaged),
    }
}

/// Returns the first private key in a file.
pub(super) fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, Problem> {
    let text = normalize(file);
    check_line_breaks(&text)?;
    match PrivateKeyDer::from_pem_slice(text.as_bytes()) {
        Ok(key) => Ok(key),
        _ if is_der(file) => Err(Problem::BinaryKey),
        _ if is_encrypted(&text) => Err(Problem::EncryptedKey),
        _ if has_certificate(&text) && !has_key(&text) => Err(Problem::CertificateForKey),
        Err(ParseError::NoItemsFound) => Err(Problem::NoKey),
        Err(_) => Err(Problem::Damaged),
    }
}

/// Removes anything that an editor or a shell may have put in front of a `BEGIN` marker. The parser
/// silently skips a section if its marker is not at the start of a line.
pub(super) fn normalize(file: &[u8]) -> String {
    // PEM is pure ASCII. Dropping all other bytes removes byte order marks and converts UTF-16 to
    // ASCII, even in a bundle of files with different encodings.
    let ascii = file.iter().filter(|&&byte| byte.is_ascii() && byte != 0);
    let text: String = ascii.map(|&byte| char::from(byte)).collect();
    // Concatenating two files puts two markers on one line if the first has no trailing newline.
    let text = text.replace("----------BEGIN ", "-----\n-----BEGIN ");
    let lines: Vec<_> = text.split(['\r', '\n']).map(str::trim).collect();
    lines.join("\n")
}

/// Rejects a section that is all on one line, which the parser may silently skip in a bundle.
fn check_line_breaks(text: &str) -> Result<(), Problem> {
    let mut lines = text.lines().map(|line| line.trim_matches(['"', '\'']));
    if lines.any(|line| line.starts_with(BEGIN) && line.contains(END)) {
        return Err(Problem::OneLine);
    }
    Ok(())
}

/// Returns `true` if the file starts like an ASN.1 sequence, either a long one or a short one that
/// begins with a version number.
fn is_der(file: &[u8]) -> bool {
    matches!(file, [0x30, 0x80..=0x84, ..] | [0x30, _, 0x02, ..])
}

fn is_encrypted(text: &str) -> bool {
    text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED")
}

fn has_key(text: &str) -> bool {
    text.contains("PRIVATE KEY-----")
}

fn has_certificate(text: &str) -> bool {
    text.contains("BEGIN CERTIFICATE-----")
}
