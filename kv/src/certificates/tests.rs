//! Tests of expiry times, warnings and the check of the client port's certificate.

use std::net::Ipv4Addr;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, date_time_ymd};

use super::*;

fn certificate(change: impl FnOnce(&mut CertificateParams)) -> rcgen::Certificate {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    change(&mut params);
    params.self_signed(&KeyPair::generate().unwrap()).unwrap()
}

fn client_warning(file: &Path, address: Option<IpAddr>) -> Result<Option<String>, TlsError> {
    super::client_warning(file, &Tls::read_certificates(file)?, address)
}

fn saved(pem: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), pem).unwrap();
    file
}

#[test]
fn both_time_formats_are_read_and_malformed_input_is_rejected() {
    for (year, month, day) in
        [(1999, 12, 31), (2028, 2, 29), (2028, 3, 1), (2050, 1, 1), (2100, 3, 1)]
    {
        let end = date_time_ymd(year, month, day) + Duration::from_secs(45_296);
        let made = certificate(|params| params.not_after = end);
        assert_eq!(Validity::of(made.der()).unwrap().not_after, end.unix_timestamp());
    }
    let der = certificate(|_| ()).der().to_vec();
    for at in 0..der.len() {
        assert_eq!(Validity::of(&der[..at]), None);
        let mut changed = der.clone();
        changed[at] = 0xff;
        let _must_not_panic = Validity::of(&changed);
    }
}

/// Returns a certificate in PEM format that expires at the start of `year`.
fn issued(subject: &str, issuer: &str, year: i32) -> String {
    let named = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = date_time_ymd(year, 1, 1);
        params
    };
    let issuer = Issuer::new(named(issuer), KeyPair::generate().unwrap());
    named(subject).signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap().pem()
}

#[test]
fn a_chain_expires_with_its_leaf_and_authorities_with_their_last() {
    let chain = issued("node", "ca", 2001) + &issued("ca", "root", 3000);
    // PEM files can have CR line ends.
    let file = saved(&chain.replace('\n', "\r"));
    for (purpose, expired) in [(Purpose::Client, true), (Purpose::RaftAuthority, false)] {
        let mut certificates = Certificates::default();
        certificates.add(purpose, file.path()).unwrap();
        assert_eq!(certificates.has_expired(purpose), expired);
    }
    assert!(client_warning(file.path(), None).is_err());
}

#[test]
fn an_expired_issuer_in_a_chain_only_causes_a_warning() {
    let file = saved(&(issued("node", "ca", 3000) + &issued("ca", "old root", 2001)));
    check_for_clients(file.path(), &Tls::read_certificates(file.path()).unwrap(), None).unwrap();
    let mut certificates = Certificates::default();
    certificates.add(Purpose::Client, file.path()).unwrap();
    assert!(!certificates.has_expired(Purpose::Client));
    let warning = certificates.0.iter_mut().find_map(|expiry| expiry.take_warning(now())).unwrap();
    assert!(warning.starts_with("certificate 2 in the client chain"), "{warning}");
}

#[test]
fn a_superseded_or_unrelated_certificate_does_not_expire_a_chain() {
    let current = issued("ca", "root", 3000);
    for old in [issued("ca", "root", 2001), issued("other", "other", 2001)] {
        for rest in [format!("{old}{current}"), format!("{current}{old}")] {
            let file = saved(&(issued("node", "ca", 3000) + &rest));
            client_warning(file.path(), None).unwrap();
            let mut certificates = Certificates::default();
            certificates.add(Purpose::Client, file.path()).unwrap();
            assert!(!certificates.has_expired(Purpose::Client));
        }
    }
}

#[test]
fn warnings_come_daily_from_two_weeks_ahead_and_at_the_expiry() {
    let mut expiry = Certificates::expired(Purpose::Client).0.remove(0);
    let warnings: Vec<String> =
        (-30 * 24..24).filter_map(|hour| expiry.take_warning(hour * HOUR)).collect();
    assert_eq!(warnings.len(), 15, "{warnings:?}");
    assert!(warnings[0].contains("node.pem expires in 13 days"), "{warnings:?}");
    assert!(warnings[14].contains("node.pem expired 60 minutes ago"), "{warnings:?}");
}

#[test]
fn the_client_ports_certificate_is_checked_as_clients_would() {
    let check = |change: fn(&mut CertificateParams), address: Ipv4Addr| {
        let file = saved(&certificate(change).pem());
        client_warning(file.path(), Some(address.into())).map_err(|error| error.to_string())
    };
    let refusal = |change| check(change, Ipv4Addr::LOCALHOST).unwrap_err();
    assert_eq!(check(|_| (), Ipv4Addr::LOCALHOST), Ok(None));
    let warning = check(|_| (), Ipv4Addr::new(127, 0, 0, 2)).unwrap().unwrap();
    assert!(warning.contains("127.0.0.2"), "{warning}");
    assert!(refusal(|params| params.not_after = date_time_ymd(2001, 1, 1)).contains("expired"));
    assert!(refusal(|params| params.not_before = date_time_ymd(3000, 1, 1)).contains("not valid"));
    let why =
        refusal(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]);
    assert!(why.contains("serverAuth"), "{why}");
}
