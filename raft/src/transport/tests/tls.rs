//! Tests of mutual TLS: peer authentication and certificate diagnostics.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::*;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Returns a configuration with a certificate that `by` issued for `node`. It trusts `trusts`.
fn tls(by: &Authority, trusts: &Authority, node: NodeId, cluster: u64) -> Arc<dyn Security> {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec![Tls::name_of(node, cluster)]).unwrap();
    let certificate = params.signed_by(&key, by).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let trusted: CertificateDer<'static> = trusts.der().clone();
    Arc::new(Tls::new(vec![trusted], &[certificate.der().clone()], &key).unwrap())
}

fn secured(id: NodeId, peers: &BTreeMap<NodeId, SocketAddr>, by: Arc<dyn Security>) -> Settings {
    Settings { security: Some(by), ..settings(id, peers) }
}

struct Pair {
    listeners: (TcpListener, TcpListener),
    peers: BTreeMap<NodeId, SocketAddr>,
}

fn pair() -> Pair {
    let listeners = (listener(), listener());
    let (a, b) = (listeners.0.local_addr().unwrap(), listeners.1.local_addr().unwrap());
    Pair { listeners, peers: BTreeMap::from([(1, a), (2, b)]) }
}

/// Returns node 2's reason for rejecting node 1, given the security configuration of each.
fn refused(two: Arc<dyn Security>, one: Option<Arc<dyn Security>>) -> String {
    let Pair { listeners: (a, b), peers } = pair();
    let (two, at_two) = start(&secured(2, &peers, two), b);
    let (one, _at_one) = start(&Settings { security: one, ..settings(1, &peers) }, a);
    for round in 0..500 {
        one.send(heartbeat(1, 2, round));
        assert!(at_two.recv_timeout(Duration::from_millis(20)).is_err(), "node 1 was accepted");
        if let Some((_, why)) = two.refusals().last {
            return why;
        }
    }
    panic!("node 1 was not rejected");
}

#[test]
fn nodes_of_one_authority_talk_in_both_directions() {
    let ours = authority();
    let Pair { listeners: (a, b), peers } = pair();
    let (one, at_one) = start(&secured(1, &peers, tls(&ours, &ours, 1, 7)), a);
    let (two, at_two) = start(&secured(2, &peers, tls(&ours, &ours, 2, 7)), b);
    for round in 0..50 {
        one.send(heartbeat(1, 2, round));
        two.send(heartbeat(2, 1, round));
    }
    for round in 0..50 {
        assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, round));
        assert_eq!(at_one.recv_timeout(WAIT).unwrap(), heartbeat(2, 1, round));
    }
    one.send(append(1, 2, 900_000));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), append(1, 2, 900_000));
    assert_eq!((one.refusals().count, two.refusals().count), (0, 0));
}

#[test]
fn a_certificate_names_its_node_and_cluster() {
    let ours = authority();
    let two = || tls(&ours, &ours, 2, 7);
    for (node, cluster) in [(3, 7), (1, 8)] {
        let why = refused(two(), Some(tls(&ours, &ours, node, cluster)));
        assert!(why.contains("certificate is for a different node"), "{node} of {cluster}: {why}");
    }
}

#[test]
fn the_certificate_of_a_removed_node_is_rejected() {
    let ours = authority();
    let Pair { listeners: (a, b), peers } = pair();
    let (mut two, at_two) = start(&secured(2, &peers, tls(&ours, &ours, 2, 7)), b);
    let (one, _at_one) = start(&secured(1, &peers, tls(&ours, &ours, 1, 7)), a);
    one.send(heartbeat(1, 2, 0));
    assert_eq!(at_two.recv_timeout(WAIT).unwrap(), heartbeat(1, 2, 0));
    let alone = BTreeMap::from([(2, peers[&2])]);
    two.set_peers(&alone).unwrap();
    while at_two.try_recv().is_ok() {}
    for round in 1..500 {
        one.send(heartbeat(1, 2, round));
        let came = at_two.recv_timeout(Duration::from_millis(20));
        assert!(came.is_err(), "the existing connection must be closed too");
        if two.refusals().last.is_some_and(|(_, why)| why.contains("not one of the peers")) {
            return;
        }
    }
    panic!("the removed node was not rejected");
}

#[test]
fn another_authority_and_no_tls_at_all_are_refused() {
    let (ours, theirs) = (authority(), authority());
    let two = || tls(&ours, &ours, 2, 7);
    let why = refused(two(), Some(tls(&theirs, &ours, 1, 7)));
    assert!(why.contains("certificate"), "{why}");
    refused(two(), None);
}

#[test]
fn nothing_is_sent_to_a_peer_with_the_wrong_certificate() {
    let ours = authority();
    let Pair { listeners: (a, b), peers } = pair();
    // The node at node 2's address has a certificate for node 3.
    let (_two, at_two) = start(&secured(2, &peers, tls(&ours, &ours, 3, 7)), b);
    let (one, _at_one) = start(&secured(1, &peers, tls(&ours, &ours, 1, 7)), a);
    for round in 0..20 {
        one.send(heartbeat(1, 2, round));
        assert!(at_two.recv_timeout(Duration::from_millis(20)).is_err());
    }
}

#[test]
fn tls_allows_non_loopback_addresses() {
    let ours = authority();
    let a = listener();
    let b = listener();
    let peers = BTreeMap::from([(1, a.local_addr().unwrap()), (2, non_loopback_address(&b))]);
    let deliver: Deliver = Arc::new(|_| true);
    let settings = secured(1, &peers, tls(&ours, &ours, 1, 7));
    assert!(Transport::start(&settings, a, deliver).is_ok());
}

/// A directory of certificate and key files.
struct Files {
    dir: tempfile::TempDir,
    authority: Authority,
    key: KeyPair,
}

impl Files {
    fn new() -> Self {
        let (dir, authority) = (tempfile::tempdir().unwrap(), authority());
        let files = Self { dir, authority, key: KeyPair::generate().unwrap() };
        files.write("ca.pem", files.authority.pem());
        files.write("node.key", files.key.serialize_pem());
        files
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    /// Writes a certificate for `self.key` with `params`, issued by `by`.
    fn certify(&self, name: &str, params: &CertificateParams, by: &Authority) {
        self.write(name, params.signed_by(&self.key, by).unwrap().pem());
    }

    fn read(&self, [authority, chain, key]: [&str; 3]) -> Result<Tls, TlsError> {
        let path = |name| self.dir.path().join(name);
        Tls::from_files(&path(authority), &path(chain), &path(key))
    }
}

fn params() -> CertificateParams {
    CertificateParams::new(vec![Tls::name_of(1, 7)]).unwrap()
}

/// Returns `params()` with `change` applied.
fn with(change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = params();
    change(&mut params);
    params
}

#[test]
fn file_errors_name_the_file_and_the_problem() {
    let files = Files::new();
    files.certify("node.pem", &params(), &files.authority);
    let pem = files.key.serialize_pem();
    files.write("other.key", KeyPair::generate().unwrap().serialize_pem());
    files.write("junk.pem", "nothing");
    files.write("empty.pem", "\n");
    files.write("joined.key", pem.replace(['\r', '\n'], ""));
    files.write("der.key", files.key.serialize_der());
    files.write("locked.key", pem.replace("PRIVATE", "ENCRYPTED PRIVATE"));
    let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: x\n\nAAAA\n";
    files.write("locked-old.key", format!("{old}-----END RSA PRIVATE KEY-----\n"));
    files.write("marked.key", format!("\u{feff}{}", pem.replace('\n', "\r\n  ")));
    files.write(
        "utf16.key",
        pem.encode_utf16().fold(vec![0xff, 0xfe], |mut bytes, unit| {
            bytes.extend(unit.to_le_bytes());
            bytes
        }),
    );
    std::fs::create_dir(files.dir.path().join("folder")).unwrap();
    assert!(files.read(["ca.pem", "node.pem", "node.key"]).is_ok());
    assert!(files.read(["ca.pem", "node.pem", "marked.key"]).is_ok(), "as an editor saves it");
    for (names, file, what) in [
        (["missing.pem", "node.pem", "node.key"], "missing.pem", "cannot be read"),
        (["ca.pem", "junk.pem", "node.key"], "junk.pem", "no certificate"),
        (["ca.pem", "node.pem", "junk.pem"], "junk.pem", "no private key"),
        (["ca.pem", "node.key", "node.key"], "node.key", "no certificate, only: private key"),
        (["ca.pem", "node.pem", "node.pem"], "node.pem", "no private key, only: certificate"),
        (["ca.pem", "node.pem", "other.key"], "other.key", "is not the key of"),
        (["empty.pem", "node.pem", "node.key"], "empty.pem", "is empty"),
        (["ca.pem", "folder", "node.key"], "folder", "is a directory"),
        (["ca.pem", "node.pem", "der.key"], "der.key", "is binary"),
        (["ca.pem", "node.pem", "locked.key"], "locked.key", "is encrypted"),
        (["ca.pem", "node.pem", "locked-old.key"], "locked-old.key", "is encrypted"),
        (["ca.pem", "node.pem", "joined.key"], "joined.key", "lost its line breaks"),
        (["ca.pem", "joined.key", "node.key"], "joined.key", "lost its line breaks"),
        (["ca.pem", "node.pem", "utf16.key"], "utf16.key", "UTF-16"),
    ] {
        let error = files.read(names).unwrap_err().to_string();
        assert!(error.contains(file) && error.contains(what), "{names:?}: {error}");
    }
}

#[test]
fn the_startup_check_rejects_an_unusable_certificate() {
    let files = Files::new();
    let check = |params: &CertificateParams, by: &Authority| {
        files.certify("node.pem", params, by);
        let tls = files.read(["ca.pem", "node.pem", "node.key"]).unwrap();
        tls.warning(1, 7).map_err(|error| error.to_string())
    };
    let refused = |params: &CertificateParams, what: &str| {
        let error = check(params, &files.authority).unwrap_err();
        assert!(error.contains("node.pem") && error.contains(what), "{error}");
    };
    assert_eq!(check(&params(), &files.authority), Ok(None));
    let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let only = |purposes: &[_]| with(|params| params.extended_key_usages = purposes.to_vec());
    assert_eq!(check(&only(&both), &files.authority), Ok(None));
    refused(&only(&both[..1]), "may not be used for clientAuth");
    refused(&only(&both[1..]), "may not be used for serverAuth");
    let (past, future) = (rcgen::date_time_ymd(2021, 1, 1), rcgen::date_time_ymd(4000, 1, 1));
    refused(&with(|params| params.not_after = past), "expired");
    refused(&with(|params| params.not_before = future), "is not valid for another");
    let short = CertificateParams::new(vec!["node-1.cluster-7.hardlog".to_owned()]).unwrap();
    refused(&short, "for node-1.cluster-7.hardlog, and not for node-1.cluster-0000000000000007");
    refused(&CertificateParams::default(), "is for no name");
    // An untrusted CA is only a warning, because peers may trust it during a CA rotation.
    let warning = check(&params(), &authority()).unwrap().unwrap();
    assert!(
        warning.contains("node.pem was not issued by") && warning.contains("ca.pem"),
        "{warning}"
    );
    let in_days =
        |days: u64| std::time::SystemTime::now() + Duration::from_secs(days * 86_400 + 3600);
    let warning = check(&with(|params| params.not_after = in_days(9).into()), &files.authority);
    assert!(warning.unwrap().unwrap().contains("node.pem expires in 9 days"));
    assert_eq!(
        check(&with(|params| params.not_after = in_days(99).into()), &files.authority),
        Ok(None)
    );
}

#[test]
fn a_refusal_describes_the_problem_with_the_peers_certificate() {
    let ours = authority();
    let key = KeyPair::generate().unwrap();
    let expired = with(|params| params.not_after = rcgen::date_time_ymd(2021, 1, 1));
    let expired = expired.signed_by(&key, &ours).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let one = Tls::new(vec![ours.der().clone()], &[expired.der().clone()], &key).unwrap();
    let why = refused(tls(&ours, &ours, 2, 7), Some(Arc::new(one)));
    assert!(why.contains("its certificate expired") && why.contains("days ago"), "{why}");
}

#[test]
fn a_node_is_told_why_its_certificate_is_refused() {
    let (ours, theirs) = (authority(), authority());
    let listener = listener();
    let address = listener.local_addr().unwrap();
    let two = tls(&ours, &ours, 2, 7);
    let serving = std::thread::spawn(move || {
        let socket = Socket::new(listener.accept().unwrap().0, WAIT).unwrap();
        two.accept(socket).map(|_| ())
    });
    let socket = Socket::new(TcpStream::connect(address).unwrap(), WAIT).unwrap();
    // In TLS 1.3, the client's handshake completes before the server verifies its certificate.
    let mut wire = tls(&theirs, &ours, 1, 7).connect(socket, 2, 7).unwrap();
    let error = wire.read(&mut [0]).unwrap_err().to_string();
    assert_eq!(error, "the peer rejected this node's certificate as issued by an untrusted CA");
    assert!(serving.join().unwrap().is_err());
}

#[test]
fn an_expired_issuer_in_the_chain_causes_only_a_warning() {
    let root = authority();
    let mut issuer = CertificateParams::default();
    issuer.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    issuer.distinguished_name.push(rcgen::DnType::CommonName, "intermediate");
    issuer.not_after = rcgen::date_time_ymd(2021, 1, 1);
    let issuer = CertifiedIssuer::signed_by(issuer, KeyPair::generate().unwrap(), &root).unwrap();
    let key = KeyPair::generate().unwrap();
    let chain = [params().signed_by(&key, &issuer).unwrap().der().clone(), issuer.der().clone()];
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let tls = Tls::new(vec![root.der().clone()], &chain, &key).unwrap();
    let warning = tls.warning(1, 7).unwrap().unwrap();
    assert!(warning.contains("an issuer's certificate that expired"), "{warning}");
}
