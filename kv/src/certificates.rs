//! Tracks when a node's certificates expire, for warnings, metrics and readiness.
//!
//! A node reads its certificates only at startup, so the times are those of the certificates in use,
//! even if their files have been replaced since.

#[cfg(test)]
mod tests;
mod validity;

use std::{net::IpAddr, path::Path, time::Duration};

use hardlog_raft::transport::{Tls, TlsError};
use rustls::{
    CertificateError, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    crypto::ring,
    pki_types::UnixTime,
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
    /// The last second of validity, as a Unix time.
    not_after: i64,
    /// The whole days that were left at the latest warning.
    warned_at: Option<i64>,
}

impl Certificates {
    /// Adds a file. A chain expires with the first of its certificates, and a set of CAs with the
    /// last.
    ///
    /// # Errors
    /// Fails if the file holds no readable certificates.
    pub fn add(&mut self, purpose: Purpose, file: &Path) -> Result<(), TlsError> {
        let all = validities(file)?;
        let not_after = |validity: &Validity| validity.not_after;
        let end = match purpose {
            Purpose::Raft | Purpose::Client => {
                validity::chain(all, now()).iter().map(not_after).min()
            }
            Purpose::RaftAuthority | Purpose::ClientAuthority => all.iter().map(not_after).max(),
        };
        let Some(not_after) = end else { return Ok(()) };
        let mut expiry =
            Expiry { purpose, file: file.display().to_string(), not_after, warned_at: None };
        if purpose == Purpose::Raft {
            // `Tls::check` has already given the warning that is due at startup.
            expiry.take_warning(now());
        }
        self.0.push(expiry);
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
        self.0.iter().map(move |expiry| (expiry.purpose, expiry.not_after - now))
    }

    pub(crate) fn has_expired(&self, purpose: Purpose) -> bool {
        self.seconds_left().any(|(found, left)| found == purpose && left < 0)
    }

    /// Returns the state of a node whose certificate expired long ago.
    #[cfg(test)]
    pub(crate) fn expired(purpose: Purpose) -> Self {
        Self(vec![Expiry { purpose, file: "node.pem".to_owned(), not_after: 0, warned_at: None }])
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
        Some(format!(
            "the {purpose} certificate {} {when}; renew it and restart the node",
            self.file
        ))
    }
}

/// Checks that clients can accept the chain in `file`. Logs a warning if only some can, for example
/// because the certificate does not name `address`, which redirects contain.
///
/// # Errors
/// Fails if the chain is outside its validity period or does not allow server authentication.
pub fn check_for_clients(file: &Path, address: Option<IpAddr>) -> Result<(), TlsError> {
    if let Some(warning) = client_warning(file, address)? {
        tracing::warn!("the client certificate {} {warning}", file.display());
    }
    Ok(())
}

fn client_warning(file: &Path, address: Option<IpAddr>) -> Result<Option<String>, TlsError> {
    let unusable = |why: &str| {
        TlsError::Unusable(format!("{} {why}, so clients would reject it", file.display()))
    };
    let now = now();
    for Validity { not_before, not_after, .. } in validity::chain(validities(file)?, now) {
        if now > not_after {
            return Err(unusable(&format!("expired {} ago", span(now - not_after))));
        }
        if now < not_before {
            let wait = span(not_before - now);
            return Err(unusable(&format!(
                "is not valid for another {wait} by this machine's clock"
            )));
        }
    }
    let chain = Tls::read_certificates(file)?;
    let (leaf, others) = chain.split_first().ok_or_else(|| unusable("is empty"))?;
    let leaf = ParsedCertificate::try_from(leaf).map_err(|_| unusable("is malformed"))?;
    // The node does not know which CAs its clients trust. Verification looks for the issuer last, so
    // an unknown issuer means that the other checks have passed.
    let algorithms = ring::default_provider().signature_verification_algorithms.all;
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

fn validities(file: &Path) -> Result<Vec<Validity>, TlsError> {
    let chain = Tls::read_certificates(file)?;
    let found: Option<Vec<_>> = chain.iter().map(|certificate| Validity::of(certificate)).collect();
    found.ok_or_else(|| {
        TlsError::Unusable(format!("{} has a malformed validity period", file.display()))
    })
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
