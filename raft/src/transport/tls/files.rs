//! Reads certificates and keys for [`Tls::from_files`](super::Tls::from_files).
//!
//! The PEM parser of rustls reports only that it found nothing, so this module diagnoses common
//! mistakes such as DER, UTF-16 or an encrypted key.

use std::{fs::File, io::Read, path::Path};

use hardlog::internal::printable;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer,
    pem::{self, PemObject},
};

use super::TlsError;

/// The maximum file size in bytes, about ten times the size of a hundred certificates.
const FILE_MAX: u64 = 4 << 20;

/// The kind of PEM object that a file must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wanted {
    Certificate,
    Key,
}

pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(path, Wanted::Certificate)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    found.map_err(|source| TlsError::Pem { path: printable(path), source })
}

pub(super) fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let bytes = read(path, Wanted::Key)?;
    PrivateKeyDer::from_pem_slice(&bytes)
        .map_err(|source| TlsError::Pem { path: printable(path), source })
}

/// Reads a file and checks that it contains the wanted kind of object. Strips any byte order mark,
/// and the whitespace around each line. Lines can end with LF, CR LF or CR.
fn read(path: &Path, wanted: Wanted) -> Result<Vec<u8>, TlsError> {
    let name = printable(path);
    let failed = |error| TlsError::Pem { path: name.clone(), source: pem::Error::Io(error) };
    if path.is_dir() {
        return Err(TlsError::Unusable(format!("{name} is a directory, not a file")));
    }
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(failed)?;
    file.take(FILE_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    let text = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes);
    let lines = text.split(|byte| matches!(byte, b'\n' | b'\r')).map(<[u8]>::trim_ascii);
    let lines: Vec<&[u8]> = lines.filter(|line| !line.is_empty()).collect();
    match diagnose(&bytes, &lines, wanted) {
        Some(what) => Err(TlsError::Unusable(format!("{name} {what}"))),
        None => Ok(lines.join(&b'\n')),
    }
}

/// Describes the problem if the file contains no usable object of the wanted kind.
fn diagnose(bytes: &[u8], lines: &[&[u8]], wanted: Wanted) -> Option<String> {
    let label = |line: &&[u8]| {
        let label = line.strip_prefix(b"-----BEGIN ")?.strip_suffix(b"-----")?;
        Some(String::from_utf8_lossy(label).into_owned())
    };
    let labels: Vec<String> = lines.iter().filter_map(label).collect();
    let (noun, command) = match wanted {
        Wanted::Certificate => ("certificate", "openssl x509 -inform der"),
        Wanted::Key => ("private key", "openssl pkey -inform der"),
    };
    let is_wanted = |label: &String| match wanted {
        Wanted::Certificate => label == "CERTIFICATE",
        Wanted::Key => label.ends_with("PRIVATE KEY") && !label.starts_with("ENCRYPTED"),
    };
    let encrypted =
        lines.iter().any(|line| line.starts_with(b"Proc-Type:") && line.ends_with(b"ENCRYPTED"))
            || labels.iter().any(|label| label.starts_with("ENCRYPTED"));
    // Such a label would contain the key, and error messages quote labels.
    let is_joined = |line: &&[u8]| line.strip_prefix(b"-----BEGIN ").is_some_and(runs_on);
    let what = match (bytes, &labels[..]) {
        _ if bytes.len() as u64 > FILE_MAX => format!("is longer than {FILE_MAX} bytes"),
        _ if bytes.trim_ascii().is_empty() => "is empty".to_owned(),
        _ if lines.iter().any(is_joined) => {
            "has lost its line breaks: each -----BEGIN marker must be on a line of its own"
                .to_owned()
        }
        _ if wanted == Wanted::Key && encrypted => "is encrypted, which is not supported: \
             `openssl pkey -in FILE -out NEW` writes an unencrypted copy"
            .to_owned(),
        _ if labels.iter().any(is_wanted) => return None,
        ([0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'-', 0, ..] | [0, b'-', ..], _) => {
            "is UTF-16: save it as UTF-8".to_owned()
        }
        // The start of a DER SEQUENCE with a long-form or indefinite length.
        ([0x30, 0x80..=0x84, ..], _) => format!(
            "is binary (DER or PKCS #12), but must be PEM: `{command} -in FILE -out NEW` \
             converts DER"
        ),
        (_, []) => format!("contains no {noun} in PEM format (no -----BEGIN line)"),
        (_, labels) => format!("contains no {noun}, only: {}", labels.join(", ").to_lowercase()),
    };
    Some(what)
}

/// Whether more text follows the dashes that end a PEM label.
fn runs_on(label: &[u8]) -> bool {
    label.windows(6).any(|window| window.starts_with(b"-----") && window[5] != b'-')
}
