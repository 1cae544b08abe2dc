//! Settings for passwords and TLS on the client port.
//!
//! No flag or line of the settings file takes a password itself, because other users can read a
//! process's arguments and settings files are often shared.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use hardlog::internal::printable;
use hardlog_kv::{
    access::{Access, Password},
    tls::{Identity, ServerTls},
};

use super::{environment, file, values};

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
            Self::File(path) => {
                environment::check_file(path)?;
                file::text(path, file::FILE_MAX)
                    .and_then(|text| Password::new(&text).map_err(|why| why.to_string()))
                    .map_err(|why| {
                        format!("cannot use the password file {}: {why}", printable(path))
                    })
            }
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
    /// File with a second password that clients may send during a rotation.
    /// HARDLOG_KV_PREVIOUS_PASSWORD can hold the password instead
    #[arg(long = "previous-password-file", value_name = "FILE")]
    pub(crate) previous_password: Option<Secret>,
    /// The same for the user admin. HARDLOG_KV_PREVIOUS_ADMIN_PASSWORD can hold the password instead
    #[arg(long = "previous-admin-password-file", value_name = "FILE")]
    pub(crate) previous_admin_password: Option<Secret>,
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
            previous_password: self.previous_password.or(other.previous_password),
            previous_admin_password: self.previous_admin_password.or(other.previous_admin_password),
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

    /// Returns the setting for the password that a variable holds, given the variable's name
    /// without its prefix.
    pub(super) fn secret(&mut self, name: &str) -> Option<&mut Option<Secret>> {
        match name {
            "PASSWORD" => Some(&mut self.password),
            "ADMIN_PASSWORD" => Some(&mut self.admin_password),
            "PREVIOUS_PASSWORD" => Some(&mut self.previous_password),
            "PREVIOUS_ADMIN_PASSWORD" => Some(&mut self.previous_admin_password),
            _ => None,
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
        access.previous_password = self.previous_password.as_ref().map(Secret::read).transpose()?;
        access.previous_admin_password =
            self.previous_admin_password.as_ref().map(Secret::read).transpose()?;
        let data = [&access.password, &access.previous_password];
        let admin = [&access.admin_password, &access.previous_admin_password];
        for (name, [current, previous]) in [("password", data), ("admin-password", admin)] {
            if current.is_none() && previous.is_some() {
                return Err(format!("previous-{name}-file needs {name}-file").into());
            }
        }
        if data.iter().any(|password| password.is_some() && admin.contains(password)) {
            return Err("a password and an admin password are equal, so every client could \
                        administer the cluster; change one of them"
                .into());
        }
        let files =
            [&self.client_tls_certificate, &self.client_tls_key, &self.client_tls_authority];
        files.into_iter().flatten().try_for_each(|file| environment::check_file(file))?;
        let authority: Option<&Path> = self.client_tls_authority.as_deref();
        let tls = self.identity()?.map(|identity| ServerTls::from_files(identity, authority));
        access.tls = tls.transpose()?;
        access.timeout = self.auth_timeout.map_or(access.timeout, Duration::from_secs);
        Ok(access)
    }
}
