//! Tracks when a node's certificates expire, for warnings, metrics and readiness.
//!
//! A node reads its certificates only at startup, so the times are those of the certificates in use,
//! even if their files have been replaced since.

#[cfg(test)]
mod tests;
mod validity;

use std::{net::IpAddr, path::Path, time::Duration};

use hardlog::internal::printable;
use hardlog_raft::internal::crypto_provider;
use hardlog_raft::transport::{Tls, TlsError};
use rustls::{
    CertificateError, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    pki_types::{CertificateDer, UnixTime},
    server::ParsedCertificate,
};

use self::validity::Validity;

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
/// Warnings start this many seconds before a certificate expires.
const WARNING_PERIOD: i64 = 14 * DAY;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What a PEM file of certificates is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// The node's chain for the Raft port.
    Raft,
    /// The CAs of its peers.
    RaftAuthority,
    /// The node's chain for the client port.
    Client,
    /// The CAs of its clients.
    ClientAuthority,
}

impl Purpose {
    /// The name in metrics and in `/status`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::RaftAuthority => "raft_authority",
            Self::Client => "client",
            Self::ClientAuthority => "client_authority",
        }
    }
}

/// The expiry times of a node's certificates.
#[derive(Clone, Debug, Default)]
pub struct Certificates(Vec<Expiry>);

#[derive(Clone, Debug)]
struct Expiry {
    purpose: Purpose,
    file: String,
    /// The position in the file, from 1, of a certificate that follows a leaf.
    position: Option<usize>,
    /// The last second of validity, as a Unix time.
    not_after: i64,
    /// The whole days that were left at the latest warning.
    warned_at: Option<i64>,
}

impl Certificates {
    /// Reads a file and calls [`Self::add_loaded`].
    ///
    /// # Errors
    /// Fails if the file holds no readable certificates.
    pub fn add(&mut self, purpose: Purpose, file: &Path) -> Result<(), TlsError> {
        self.add_loaded(purpose, file, &Tls::read_certificates(file)?)
    }

    /// Adds the certificates that were read from `file`. A set of CAs expires with the last of them.
    /// A chain expires with its leaf. Its other certificates only cause warnings, because the node
    /// cannot know which of them a verifier needs.
    ///
    /// # Errors
    /// Fails if the leaf, or every CA, is malformed.
    pub fn add_loaded(
        &mut self,
        purpose: Purpose,
        file: &Path,
        certificates: &[CertificateDer<'_>],
    ) -> Result<(), TlsError> {
        let mut ends = certificates.iter().map(|der| Some(Validity::of(der)?.not_after));
        let end = match purpose {
            Purpose::Raft | Purpose::Client => ends.next().flatten(),
            Purpose::RaftAuthority | Purpose::ClientAuthority => ends.by_ref().flatten().max(),
        };
        let file = printable(file);
        let malformed = || TlsError::Unusable(format!("{file} has a malformed certificate"));
        let expiry = |not_after, position| Expiry {
            purpose,
            file: file.clone(),
            position,
            not_after,
            warned_at: None,
        };
        let mut decisive = expiry(end.ok_or_else(malformed)?, None);
        if purpose == Purpose::Raft {
            // `Tls::check` has already given the warning that is due at startup.
            decisive.take_warning(now());
        }
        self.0.push(decisive);
        self.0.extend(ends.zip(2..).filter_map(|(end, at)| Some(expiry(end?, Some(at)))));
        Ok(())
    }

    /// Logs warnings for as long as it is polled: daily from two weeks before a certificate expires,
    /// at the moment when it does, and daily after that.
    pub async fn watch(mut self) {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        while !self.0.is_empty() {
            checks.tick().await;
            for warning in self.0.iter_mut().filter_map(|expiry| expiry.take_warning(now())) {
                tracing::warn!("{warning}");
            }
        }
    }

    /// Returns the seconds until each file expires, which are negative once it has.
    pub(crate) fn seconds_left(&self) -> impl Iterator<Item = (Purpose, i64)> {
        let now = now();
        self.0
            .iter()
            .filter(|expiry| expiry.position.is_none())
            .map(move |expiry| (expiry.purpose, expiry.not_after - now))
    }

    pub(crate) fn has_expired(&self, purpose: Purpose) -> bool {
        self.seconds_left().any(|(found, left)| found == purpose && left < 0)
    }

    /// Returns the state of a node whose certificate expired long ago.
    #[cfg(test)]
    pub(crate) fn expired(purpose: Purpose) -> Self {
        Self(vec![Expiry {
            purpose,
            file: "node.pem".to_owned(),
            position: None,
            not_after: 0,
            warned_at: None,
        }])
    }
}

impl Expiry {
    /// Returns a warning if one is due at the Unix time `now`.
    fn take_warning(&mut self, now: i64) -> Option<String> {
        let left = self.not_after - now;
        let days = left.div_euclid(DAY);
        if left >= WARNING_PERIOD || self.warned_at.replace(days) == Some(days) {
            return None;
        }
        let when = match left {
            0.. => format!("expires in {}", span(left)),
            _ => format!("expired {} ago", span(-left)),
        };
        let purpose = self.purpose.name();
        if let Some(position) = self.position {
            return Some(format!(
                "certificate {position} in the {purpose} chain {} {when}; renew it, or remove it if \
                 no verifier needs it, and restart the node",
                self.file
            ));
        }
        Some(format!(
            "the {purpose} certificate {} {when}; renew it and restart the node",
            self.file
        ))
    }
}

/// Checks that clients can accept the `chain` from `file`. Logs a warning if only some can, for
/// example because the certificate does not name `address`, which redirects contain.
///
/// # Errors
/// Fails if the leaf is outside its validity period or does not allow server authentication.
pub fn check_for_clients(
    file: &Path,
    chain: &[CertificateDer<'_>],
    address: Option<IpAddr>,
) -> Result<(), TlsError> {
    if let Some(warning) = client_warning(file, chain, address)? {
        tracing::warn!("the client certificate {} {warning}", printable(file));
    }
    Ok(())
}

fn client_warning(
    file: &Path,
    chain: &[CertificateDer<'_>],
    address: Option<IpAddr>,
) -> Result<Option<String>, TlsError> {
    let unusable = |why: &str| {
        TlsError::Unusable(format!("{} {why}, so clients would reject it", printable(file)))
    };
    let now = now();
    let (leaf, others) = chain.split_first().ok_or_else(|| unusable("is empty"))?;
    let Validity { not_before, not_after } =
        Validity::of(leaf).ok_or_else(|| unusable("is malformed"))?;
    if now > not_after {
        return Err(unusable(&format!("expired {} ago", span(now - not_after))));
    }
    if now < not_before {
        let wait = span(not_before - now);
        return Err(unusable(&format!("is not valid for another {wait} by this machine's clock")));
    }
    let leaf = ParsedCertificate::try_from(leaf).map_err(|_| unusable("is malformed"))?;
    // The node does not know which CAs its clients trust. Verification looks for the issuer last, so
    // an unknown issuer means that the other checks have passed.
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    let roots = RootCertStore::empty();
    let verified = verify_server_cert_signed_by_trust_anchor(
        &leaf,
        &roots,
        others,
        UnixTime::now(),
        algorithms,
    );
    let unnamed = address.filter(|ip| verify_server_name(&leaf, &(*ip).into()).is_err());
    match (verified, unnamed) {
        (
            Err(rustls::Error::InvalidCertificate(
                CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
            )),
            _,
        ) => Err(unusable("may not be used for serverAuth")),
        (_, Some(ip)) => Ok(Some(format!(
            "is not for this node's address {ip}, so clients reject it after a redirect unless they \
             are set to verify another name"
        ))),
        (
            Ok(()) | Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)),
            None,
        ) => Ok(None),
        (Err(error), None) => Ok(Some(format!("may be rejected by clients: {error}"))),
    }
}

fn now() -> i64 {
    UnixTime::now().as_secs().cast_signed()
}

/// Formats seconds in the largest unit that gives a value of at least 2.
fn span(seconds: i64) -> String {
    let units = [(DAY, "days"), (HOUR, "hours"), (MINUTE, "minutes")];
    let (size, unit) =
        units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "seconds"));
    format!("{} {unit}", seconds / size)
}
