//! Translates rustls certificate errors into messages for operators.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, ExtendedKeyPurpose, pki_types::UnixTime};

/// Describes a certificate error as a phrase that follows its name, as in "node.pem expired …".
pub(super) fn of_certificate(error: &CertificateError) -> String {
    use CertificateError as Why;
    match error {
        Why::ExpiredContext { time, not_after } => {
            format!("expired {} ago", span(*not_after, *time))
        }
        Why::NotValidYetContext { time, not_before } => {
            let span = span(*time, *not_before);
            format!("is not valid for another {span}; check this machine's clock")
        }
        Why::NotValidForNameContext { expected, presented } => {
            let names: Vec<&str> =
                presented.iter().map(|name| name.split('"').nth(1).unwrap_or(name)).collect();
            let names = if names.is_empty() { "no name".to_owned() } else { names.join(", ") };
            format!("is for {names}, and not for {}", expected.to_str())
        }
        Why::InvalidPurposeContext { required, .. } => {
            let required = match required {
                ExtendedKeyPurpose::ClientAuth => "clientAuth",
                _ => "serverAuth",
            };
            format!("may not be used for {required}: a node needs clientAuth and serverAuth")
        }
        Why::UnknownIssuer | Why::BadSignature => "was issued by an untrusted CA".to_owned(),
        other => format!("cannot be used: {other}"),
    }
}

/// Rewords a connection error if it wraps a rustls certificate error or alert.
pub(super) fn of_connection(error: io::Error) -> io::Error {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let text = match tls {
        Some(Error::InvalidCertificate(why)) => format!("its certificate {}", of_certificate(why)),
        Some(Error::NoCertificatesPresented) => "the peer presented no certificate".to_owned(),
        Some(Error::AlertReceived(alert)) => of_alert(*alert),
        _ => return error,
    };
    io::Error::new(error.kind(), text)
}

/// Describes a TLS alert from the peer. Alerts nearly always concern our certificate.
fn of_alert(alert: AlertDescription) -> String {
    use AlertDescription as Alert;
    let why = match alert {
        Alert::CertificateExpired => "expired",
        // Its authority has another key, or another name.
        Alert::DecryptError | Alert::UnknownCA => "issued by an untrusted CA",
        Alert::UnsupportedCertificate => "lacking clientAuth or serverAuth",
        Alert::BadCertificate | Alert::CertificateUnknown | Alert::CertificateRevoked => "invalid",
        other => return format!("the peer aborted the TLS handshake: {other:?}"),
    };
    format!("the peer rejected this node's certificate as {why}")
}

/// Formats the time from `from` to `to` in the largest unit that gives a value of at least 2.
pub(super) fn span(from: UnixTime, to: UnixTime) -> String {
    let seconds = to.as_secs().saturating_sub(from.as_secs());
    match seconds {
        0..120 => format!("{seconds} seconds"),
        120..7200 => format!("{} minutes", seconds / 60),
        7200..172_800 => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}
