//! TLS 1.3 on the client port, for the server and for [`crate::client`].
//!
//! This is independent of TLS between nodes, whose certificates name a node and its cluster. A
//! client verifies an IP address instead, because redirects contain only addresses.

use std::{
    fmt, io,
    net::{IpAddr, TcpStream},
    path::Path,
    sync::Arc,
};

use hardlog::internal::printable;
use hardlog_raft::internal::crypto_provider;
use hardlog_raft::transport::{Tls, TlsError};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, StreamOwned,
    pki_types::{CertificateDer, ServerName},
    server::WebPkiClientVerifier,
    version::TLS13,
};
use tokio_rustls::TlsAcceptor;

/// The PEM files of a certificate and its key.
#[derive(Clone, Copy, Debug)]
pub struct Identity<'a> {
    /// The certificate, followed by any intermediates.
    pub certificate: &'a Path,
    /// The private key.
    pub key: &'a Path,
}

/// The server's TLS configuration.
#[derive(Clone)]
pub struct ServerTls {
    config: Arc<ServerConfig>,
    chain: Arc<[CertificateDer<'static>]>,
    authorities: Arc<[CertificateDer<'static>]>,
}

impl ServerTls {
    /// Loads the server's certificate. With `authority`, every client must present a certificate
    /// from one of the CAs in that PEM file.
    ///
    /// # Errors
    /// Fails if a file is unreadable or unsuitable, or if the key is not the certificate's.
    pub fn from_files(identity: Identity<'_>, authority: Option<&Path>) -> Result<Self, TlsError> {
        let provider = Arc::new(crypto_provider());
        let authorities = authority.map(Tls::read_certificates).transpose()?.unwrap_or_default();
        let verifier = match authority {
            Some(path) => WebPkiClientVerifier::builder_with_provider(
                roots(path, &authorities)?,
                Arc::clone(&provider),
            )
            .build()
            .map_err(|error| unusable(path, &error))?,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let chain = Tls::read_certificates(identity.certificate)?;
        let key = Tls::read_key(identity.key)?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .and_then(|with| {
                with.with_client_cert_verifier(verifier).with_single_cert(chain.clone(), key)
            })
            .map_err(|error| identity.unusable(&error))?;
        // Without session resumption, the client's certificate is verified on every connection.
        config.send_tls13_tickets = 0;
        Ok(Self { config: Arc::new(config), chain: chain.into(), authorities: authorities.into() })
    }

    /// The server's certificate, followed by any intermediates.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The CAs of the clients. Empty if clients need no certificate.
    #[must_use]
    pub fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.authorities
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(Arc::clone(&self.config))
    }
}

/// A client's TLS configuration.
#[derive(Clone)]
pub struct ClientTls {
    config: Arc<ClientConfig>,
    name: Option<ServerName<'static>>,
}

/// A client's blocking TLS connection.
pub(crate) type ClientStream = StreamOwned<ClientConnection, TcpStream>;

impl ClientTls {
    /// Trusts the CAs in the PEM file `authority`, and presents `identity` to a node that asks for
    /// a certificate. A node's certificate must be valid for the IP address that is dialled.
    ///
    /// # Errors
    /// Fails if a file is unreadable or unsuitable, or if the key is not the certificate's.
    pub fn from_files(authority: &Path, identity: Option<Identity<'_>>) -> Result<Self, TlsError> {
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| unusable(authority, &error))?
            .with_root_certificates(roots(authority, &Tls::read_certificates(authority)?)?);
        let config = match identity {
            Some(identity) => {
                let chain = Tls::read_certificates(identity.certificate)?;
                builder
                    .with_client_auth_cert(chain, Tls::read_key(identity.key)?)
                    .map_err(|error| identity.unusable(&error))?
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Self { config: Arc::new(config), name: None })
    }

    /// Verifies every node's certificate for `name` instead of the node's IP address.
    ///
    /// # Errors
    /// Fails if `name` is neither a DNS name nor an IP address.
    pub fn with_server_name(self, name: &str) -> Result<Self, TlsError> {
        let invalid = |_| TlsError::Unusable(format!("{name:?} is not a valid server name"));
        Ok(Self { name: Some(ServerName::try_from(name.to_owned()).map_err(invalid)?), ..self })
    }

    /// Performs the handshake, within the socket's timeouts.
    pub(crate) fn connect(&self, address: IpAddr, socket: TcpStream) -> io::Result<ClientStream> {
        let name = self.name.clone().unwrap_or_else(|| address.into());
        let connection =
            ClientConnection::new(Arc::clone(&self.config), name).map_err(io::Error::other)?;
        let mut stream = StreamOwned::new(connection, socket);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock).map_err(handshake_error)?;
        }
        Ok(stream)
    }
}

/// Omits all fields, so that key material is never printed.
impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").finish_non_exhaustive()
    }
}

/// Omits key material.
impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientTls").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Identity<'_> {
    fn unusable(self, error: &rustls::Error) -> TlsError {
        match error {
            rustls::Error::InconsistentKeys(_) => TlsError::Unusable(format!(
                "{} is not the key of the first certificate in {}",
                printable(self.key),
                printable(self.certificate)
            )),
            rustls::Error::InvalidCertificate(_) => unusable(self.certificate, error),
            _ => unusable(self.key, error),
        }
    }
}

fn roots(path: &Path, certificates: &[CertificateDer<'_>]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| unusable(path, &error))?;
    }
    Ok(Arc::new(roots))
}

fn unusable(path: &Path, error: &dyn fmt::Display) -> TlsError {
    TlsError::Unusable(format!("{}: {error}", printable(path)))
}

/// Adds the likely cause to a client's handshake error.
fn handshake_error(error: io::Error) -> io::Error {
    let why = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(why)) => {
            format!("the node's certificate was rejected: {why}")
        }
        _ if error.kind() == io::ErrorKind::WouldBlock => {
            "no reply; check that the node uses TLS for clients".to_owned()
        }
        _ => format!("{error}; check that the node uses TLS for clients"),
    };
    io::Error::new(error.kind(), format!("TLS handshake failed: {why}"))
}
