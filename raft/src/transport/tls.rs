//! Mutual TLS 1.3 between nodes.
//!
//! Each node has a certificate from the cluster's certificate authority (CA). The certificate
//! identifies the node with the DNS name `node-ID.cluster-CLUSTER.hardlog`, in which `CLUSTER` is
//! 16 hexadecimal digits ([`Tls::name_of`]).
//!
//! The initiator verifies the name of the node that it wants to reach. The acceptor verifies the
//! name that the hello claims, and that this node is a current member. A certificate of a removed
//! node or of another cluster therefore grants no access. [`Tls::check`] verifies the node's own
//! certificate at startup.
//!
//! This module implements [`Wire`] with rustls and ring. It does not support revocation lists
//! (remove the member instead), or reloading certificates without a restart.

mod files;
mod reasons;

use std::{
    fmt,
    io::{self, Read, Write},
    path::Path,
    sync::Arc,
    time::Duration,
};

use hardlog::internal::printable;
use rustls::{
    CertificateError as Why, ClientConfig, ClientConnection, Error as RustlsError, RootCertStore,
    ServerConfig, ServerConnection, StreamOwned,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem},
    server::{ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
    version::TLS13,
};

use super::{Security, Socket, Wire, frame::invalid_data};
use crate::message::NodeId;

/// Returns the cryptography of every TLS connection.
#[expect(
    deprecated,
    reason = "ring has no post-quantum algorithms, but builds with any C compiler"
)]
#[must_use]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// [`Tls::check`] warns if the certificate expires within this time.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);

/// A node's mutual TLS configuration: its certificate, its key and the CAs that it trusts.
#[derive(Clone)]
pub struct Tls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    credentials: Arc<Credentials>,
}

/// This node's certificate chain and trusted roots, kept for [`Tls::check`].
struct Credentials {
    names: Names,
    chain: Vec<CertificateDer<'static>>,
    authority: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Credentials {
    /// Verifies the certificate as peers would at time `at`, both as a client certificate and as a
    /// server certificate.
    fn verify(&self, name: &ServerName<'_>, at: UnixTime) -> Result<(), RustlsError> {
        let (first, others) =
            self.chain.split_first().ok_or(RustlsError::NoCertificatesPresented)?;
        let parsed = ParsedCertificate::try_from(first)?;
        verify_server_name(&parsed, name)?;
        self.verifier.verify_client_cert(first, others, at)?;
        let algorithms = crypto_provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, others, at, algorithms)
    }

    /// Whether `why` concerns the validity period of another certificate than the node's own.
    fn blames_chain(&self, why: &Why, at: UnixTime) -> bool {
        let is_about_time =
            |why: &Why| matches!(why, Why::ExpiredContext { .. } | Why::NotValidYetContext { .. });
        let alone = self.chain.first().map(|own| self.verifier.verify_client_cert(own, &[], at));
        is_about_time(why)
            && !matches!(alone, Some(Err(RustlsError::InvalidCertificate(why))) if is_about_time(&why))
    }
}

/// The names of the inputs in error messages. These are the paths if they were read from files.
struct Names {
    authority: String,
    certificate: String,
    key: String,
}

/// An error from loading or checking certificates.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read or is not valid PEM.
    #[error("{path} cannot be read as PEM")]
    Pem {
        /// The file's path.
        path: String,
        /// The underlying error.
        source: pem::Error,
    },
    /// A certificate or key is unsuitable, or the key does not match the certificate.
    #[error("the certificates cannot be used: {0}")]
    Unusable(String),
}

impl Tls {
    /// Loads three PEM files: the trusted CA certificates, this node's certificate followed by any
    /// intermediates, and its private key.
    ///
    /// # Errors
    /// Returns [`TlsError::Pem`] if a file cannot be read or parsed, and [`TlsError::Unusable`] if
    /// its contents are unsuitable.
    pub fn from_files(authority: &Path, chain: &Path, key: &Path) -> Result<Self, TlsError> {
        let names = Names {
            authority: printable(authority),
            certificate: printable(chain),
            key: printable(key),
        };
        let (authority, chain) = (files::certificates(authority)?, files::certificates(chain)?);
        Self::named(names, authority, &chain, &files::key(key)?)
    }

    /// Reads the certificates in a PEM file as [`Tls::from_files`] does, for an application that
    /// also uses TLS on its own ports.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no certificate. The error names the file.
    pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        files::certificates(path)
    }

    /// Reads the private key in a PEM file as [`Tls::from_files`] does.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no unencrypted key. The error names the file.
    pub fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
        files::key(path)
    }

    /// Like [`Tls::from_files`], but takes DER-encoded certificates and a key.
    ///
    /// # Errors
    /// Returns [`TlsError::Unusable`] if they are unsuitable or do not match.
    pub fn new(
        authority: Vec<CertificateDer<'static>>,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
    ) -> Result<Self, TlsError> {
        let names = Names {
            authority: "the authority's certificate".to_owned(),
            certificate: "the node's certificate".to_owned(),
            key: "the key".to_owned(),
        };
        Self::named(names, authority, chain, key)
    }

    fn named(
        names: Names,
        authority: Vec<CertificateDer<'static>>,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
    ) -> Result<Self, TlsError> {
        let unusable =
            |name: &str, error: &dyn fmt::Display| TlsError::Unusable(format!("{name}: {error}"));
        let mut roots = RootCertStore::empty();
        for certificate in &authority {
            roots.add(certificate.clone()).map_err(|e| unusable(&names.authority, &e))?;
        }
        let roots = Arc::new(roots);
        let provider = Arc::new(crypto_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .build()
                .map_err(|e| unusable(&names.authority, &e))?;
        let of_pair = |error: RustlsError| match error {
            RustlsError::InconsistentKeys(_) => TlsError::Unusable(format!(
                "{} is not the key of {}, or the node's certificate is not first in that chain",
                names.key, names.certificate
            )),
            RustlsError::InvalidCertificate(why) => {
                let (name, why) = (&names.certificate, reasons::of_certificate(&why));
                TlsError::Unusable(format!("{name} {why}"))
            }
            other => unusable(&names.key, &other),
        };
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(of_pair)?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(chain.to_vec(), key.clone_key())
            .map_err(of_pair)?;
        // Connections are long-lived, so session resumption is unnecessary. Unread tickets would
        // also look like pending input to the initiator.
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(of_pair)?
            .with_root_certificates(Arc::clone(&roots))
            .with_client_auth_cert(chain.to_vec(), key.clone_key())
            .map_err(of_pair)?;
        let credentials =
            Arc::new(Credentials { names, chain: chain.to_vec(), authority, roots, verifier });
        Ok(Self { client: Arc::new(client), server: Arc::new(server), credentials })
    }

    /// This node's certificate, followed by any intermediates.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.credentials.chain
    }

    /// The certificates of the trusted CAs.
    #[must_use]
    pub fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.credentials.authority
    }

    /// Checks that peers will accept this certificate for `node` of `cluster`. It must have the
    /// right name, be within its validity period, and allow both client and server authentication.
    /// Without this check, a node with a bad certificate would start but never find a leader.
    ///
    /// A certificate from a CA that this node does not trust causes only a warning, because peers
    /// may trust that CA during a CA rotation. A certificate that expires soon also causes one.
    ///
    /// # Errors
    /// Returns [`TlsError::Unusable`] if peers would reject the certificate.
    pub fn check(&self, node: NodeId, cluster: u64) -> Result<(), TlsError> {
        if let Some(warning) = self.warning(node, cluster)? {
            tracing::warn!("{warning}");
        }
        Ok(())
    }

    /// Implements [`Tls::check`], but returns the warning, if any, instead of logging it.
    pub(super) fn warning(&self, node: NodeId, cluster: u64) -> Result<Option<String>, TlsError> {
        let Names { authority, certificate: name, .. } = &self.credentials.names;
        let unusable = |what: String| TlsError::Unusable(format!("{name} {what}"));
        let wanted = server_name(node, cluster).map_err(|error| unusable(error.to_string()))?;
        let now = UnixTime::now();
        match self.credentials.verify(&wanted, now) {
            Ok(()) => {}
            Err(RustlsError::InvalidCertificate(Why::UnknownIssuer | Why::BadSignature)) => {
                return Ok(Some(format!(
                    "{name} was not issued by {authority}; peers that trust only that CA reject it"
                )));
            }
            Err(RustlsError::InvalidCertificate(why))
                if self.credentials.blames_chain(&why, now) =>
            {
                let why = reasons::of_certificate(&why);
                return Ok(Some(format!(
                    "{name} includes an issuer's certificate that {why}; peers that need it reject \
                     this node"
                )));
            }
            Err(RustlsError::InvalidCertificate(why)) => {
                return Err(unusable(reasons::of_certificate(&why)));
            }
            Err(other) => return Err(unusable(format!("cannot be used: {other}"))),
        }
        let later = Duration::from_secs(now.as_secs()) + EXPIRY_WARNING;
        Ok(match self.credentials.verify(&wanted, UnixTime::since_unix_epoch(later)) {
            Err(RustlsError::InvalidCertificate(Why::ExpiredContext { not_after, .. })) => {
                Some(format!("{name} expires in {}", reasons::span(now, not_after)))
            }
            _ => None,
        })
    }

    /// The DNS name that the certificate of `node` must have.
    #[must_use]
    pub fn name_of(node: NodeId, cluster: u64) -> String {
        format!("node-{node}.cluster-{cluster:016x}.hardlog")
    }
}

/// Omits all fields, so that key material is never printed.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

impl Security for Tls {
    fn connect(&self, socket: Socket, node: NodeId, cluster: u64) -> io::Result<Box<dyn Wire>> {
        let name = server_name(node, cluster)?;
        let connection =
            ClientConnection::new(Arc::clone(&self.client), name).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(connection, socket);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock).map_err(reasons::of_connection)?;
        }
        Ok(Box::new(Outgoing(stream)))
    }

    fn accept(&self, socket: Socket) -> io::Result<Box<dyn Wire>> {
        let connection =
            ServerConnection::new(Arc::clone(&self.server)).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(connection, socket);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock).map_err(reasons::of_connection)?;
        }
        Ok(Box::new(Incoming(stream)))
    }
}

fn server_name(node: NodeId, cluster: u64) -> io::Result<ServerName<'static>> {
    ServerName::try_from(Tls::name_of(node, cluster))
        .map_err(|error| invalid_data(error.to_string()))
}

/// A connection that this node opened. The TLS handshake has verified the peer's name.
struct Outgoing(StreamOwned<ClientConnection, Socket>);

/// A connection that a peer opened. Its certificate is trusted, but its name is not yet verified.
struct Incoming(StreamOwned<ServerConnection, Socket>);

impl Wire for Outgoing {
    /// Always true, because the TLS handshake succeeds only with the requested name.
    fn is(&self, _node: NodeId, _cluster: u64) -> bool {
        true
    }

    fn socket(&mut self) -> &mut Socket {
        &mut self.0.sock
    }
}

impl Wire for Incoming {
    fn is(&self, node: NodeId, cluster: u64) -> bool {
        let certificate = self.0.conn.peer_certificates().and_then(<[_]>::first);
        let parsed = certificate.and_then(|der| ParsedCertificate::try_from(der).ok());
        let name = server_name(node, cluster).ok();
        parsed.zip(name).is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
    }

    fn socket(&mut self) -> &mut Socket {
        &mut self.0.sock
    }
}

macro_rules! through {
    ($($of:ident),*) => { $(
        impl Read for $of {
            fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
                self.0.read(buf).map_err(reasons::of_connection)
            }
        }
        impl Write for $of {
            fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
                self.0.write(buf).map_err(reasons::of_connection)
            }
            fn flush(&mut self) -> io::Result<()> {
                self.0.flush()
            }
        }
    )* };
}

through!(Outgoing, Incoming);
