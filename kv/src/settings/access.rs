//! Settings for passwords and TLS on the client port.
//!
//! No flag or line of the settings file takes a password itself, because other users can read a
//! process's arguments and settings files are often shared.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use hardlog_kv::{
    access::{Access, Password},
    tls::{Identity, ServerTls},
};

use super::{file, values};

/// The source of a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Secret {
    File(PathBuf),
    /// The value of an environment variable.
    Value(Password),
}

impl Secret {
    /// Returns the password. An error names the file, but never includes its contents.
    pub(crate) fn read(&self) -> Result<Password, String> {
        match self {
            Self::Value(password) => Ok(password.clone()),
            Self::File(path) => file::text(path)
                .and_then(|text| Password::new(&text).map_err(|why| why.to_string()))
                .map_err(|why| format!("cannot use the password file {}: {why}", path.display())),
        }
    }
}

impl From<std::ffi::OsString> for Secret {
    /// Converts the value of a flag, which is always a path.
    fn from(path: std::ffi::OsString) -> Self {
        Self::File(path.into())
    }
}

/// The access settings given by one source, or merged from all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct AccessSettings {
    /// File with the password that clients must send with AUTH. HARDLOG_KV_PASSWORD can hold the
    /// password instead [default: clients need none]
    #[arg(long = "password-file", value_name = "FILE")]
    pub(crate) password: Option<Secret>,
    /// File with the password of the user admin, who alone may then change the cluster.
    /// HARDLOG_KV_ADMIN_PASSWORD can hold the password instead [default: every client may]
    #[arg(long = "admin-password-file", value_name = "FILE")]
    pub(crate) admin_password: Option<Secret>,
    /// Certificate for the client port and any intermediates, in PEM format. Clients must then use
    /// TLS. It should be issued for this node's IP address
    #[arg(long, value_name = "FILE")]
    pub(crate) client_tls_certificate: Option<PathBuf>,
    /// Private key of that certificate, in PEM format
    #[arg(long, value_name = "FILE")]
    client_tls_key: Option<PathBuf>,
    /// CA certificate, in PEM format. Clients must then present a certificate from this CA
    #[arg(long, value_name = "FILE")]
    pub(crate) client_tls_authority: Option<PathBuf>,
    /// Seconds that a client has for its TLS handshake and authentication [default: 10]
    #[arg(long, value_parser = values::seconds(1..=3600))]
    auth_timeout: Option<u64>,
}

impl AccessSettings {
    /// Fills unset fields from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            password: self.password.or(other.password),
            admin_password: self.admin_password.or(other.admin_password),
            client_tls_certificate: self.client_tls_certificate.or(other.client_tls_certificate),
            client_tls_key: self.client_tls_key.or(other.client_tls_key),
            client_tls_authority: self.client_tls_authority.or(other.client_tls_authority),
            auth_timeout: self.auth_timeout.or(other.auth_timeout),
        }
    }

    /// Returns the client port's certificate and key, or an error if the TLS files are incomplete.
    pub(super) fn identity(&self) -> Result<Option<Identity<'_>>, String> {
        match (&self.client_tls_certificate, &self.client_tls_key, &self.client_tls_authority) {
            (Some(certificate), Some(key), _) => Ok(Some(Identity { certificate, key })),
            (None, None, None) => Ok(None),
            _ => Err("TLS for clients needs both client-tls-certificate and client-tls-key".into()),
        }
    }

    /// Returns whether every client must have a password or a certificate.
    pub(super) fn authenticates(&self) -> bool {
        self.password.is_some() || self.client_tls_authority.is_some()
    }

    /// Reads the passwords and certificates.
    pub(crate) fn load(&self) -> Result<Access, crate::Failure> {
        let mut access = Access::default();
        access.password = self.password.as_ref().map(Secret::read).transpose()?;
        access.admin_password = self.admin_password.as_ref().map(Secret::read).transpose()?;
        if access.password.is_some() && access.password == access.admin_password {
            return Err("the password and the admin password are equal, so every client could \
                        administer the cluster; change one of them"
                .into());
        }
        let authority: Option<&Path> = self.client_tls_authority.as_deref();
        let tls = self.identity()?.map(|identity| ServerTls::from_files(identity, authority));
        access.tls = tls.transpose()?;
        access.timeout = self.auth_timeout.map_or(access.timeout, Duration::from_secs);
        Ok(access)
    }
}
