//! Reads the validity period of an X.509 certificate, which rustls does not expose.

use x509_parser::{certificate::X509CertificateParser, nom::Parser};

/// The first and the last second at which a certificate is valid, as Unix times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) not_before: i64,
    pub(super) not_after: i64,
}

impl Validity {
    /// Returns `None` if the DER encoding is malformed.
    pub(super) fn of(der: &[u8]) -> Option<Self> {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
        let (_, certificate) = parser.parse(der).ok()?;
        let validity = certificate.validity();
        Some(Self {
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        })
    }
}
