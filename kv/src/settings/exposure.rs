//! Decides for each listener whether it may use an address other than loopback.
//!
//! | listener | protected by | otherwise needs |
//! |---|---|---|
//! | clients | TLS, and a password or client certificates | `insecure` |
//! | Raft | TLS between nodes | `insecure` |
//! | HTTP | nothing | `insecure-http` or `insecure` |

use std::net::SocketAddr;

use super::NodeSettings;

/// A listener that other machines can reach and that is not fully protected.
struct Exposure {
    /// The listener and the consequence.
    description: String,
    /// The settings that protect the listener or accept the risk.
    remedy: &'static str,
    allowed: bool,
}

impl NodeSettings {
    /// Fails if a listener is exposed without the setting that allows it.
    pub(super) fn check_exposure(&self) -> Result<(), String> {
        match self.exposures().find(|exposure| !exposure.allowed) {
            Some(Exposure { description, remedy, .. }) => {
                Err(format!("refusing to listen beyond loopback: {description}. {remedy}"))
            }
            None => Ok(()),
        }
    }

    /// Returns the start-up warnings that say what `insecure` and `insecure-http` expose, and
    /// whether the data of an encrypted log is replicated unencrypted.
    pub(crate) fn exposure_warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self
            .exposures()
            .map(|exposure| format!("insecure: {}", exposure.description))
            .collect();
        if self.insecure && warnings.is_empty() {
            warnings.push("insecure is set, but no listener needs it at present".to_owned());
        }
        if self.key_files.current.is_some() && self.tls.is_none() {
            warnings.push(
                "the log is encrypted, but traffic between nodes is not: entries and snapshots are \
                 replicated as plaintext. Set tls-authority, tls-certificate and tls-key"
                    .to_owned(),
            );
        }
        warnings
    }

    fn exposures(&self) -> impl Iterator<Item = Exposure> {
        [self.client_exposure(), self.raft_exposure(), self.http_exposure()].into_iter().flatten()
    }

    fn client_exposure(&self) -> Option<Exposure> {
        let access = &self.access;
        let anyone = match access.admin_password {
            Some(_) => "anyone who reaches it can read and write all keys",
            None => "anyone who reaches it can read and write all keys and change the membership",
        };
        let weakness = match (access.client_tls_certificate.is_some(), access.authenticates()) {
            (true, true) => return None,
            (true, false) => format!("has no authentication, so {anyone}"),
            (false, true) => "has no TLS, so passwords and data are sent unencrypted".to_owned(),
            (false, false) => format!("has no TLS and no authentication, so {anyone}"),
        };
        is_remote(self.listen).then(|| Exposure {
            description: format!("the client port {} {weakness}", self.listen),
            remedy: "Set client-tls-certificate, client-tls-key and password-file, or use \
                     --insecure",
            allowed: self.insecure,
        })
    }

    fn raft_exposure(&self) -> Option<Exposure> {
        // Without `insecure`, the transport itself refuses to dial a remote peer.
        let connects_to_remote_peer =
            self.insecure && self.peers.iter().any(|(_, peer)| is_remote(peer.raft()));
        (self.tls.is_none() && (connects_to_remote_peer || is_remote(self.raft_listen))).then(
            || Exposure {
                description: format!(
                    "the Raft port {} has no TLS, so data is replicated unencrypted and anyone who \
                 reaches it can act as a node",
                    self.raft_listen
                ),
                remedy: "Set tls-authority, tls-certificate and tls-key, or use --insecure",
                allowed: self.insecure,
            },
        )
    }

    fn http_exposure(&self) -> Option<Exposure> {
        self.http.filter(|address| is_remote(*address)).map(|address| Exposure {
            description: format!(
                "the HTTP port {address} shows the node's status and metrics, but no keys or \
                 values, to anyone who reaches it"
            ),
            remedy: "Use --insecure-http, which affects no other port",
            allowed: self.insecure || self.insecure_http,
        })
    }
}

fn is_remote(address: SocketAddr) -> bool {
    !address.ip().is_loopback()
}
