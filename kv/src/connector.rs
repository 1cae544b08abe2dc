//! The credentials and TLS options of the `client` command.

use hardlog_kv::{
    access::{ADMIN_USER, DEFAULT_USER},
    client::Connector,
    tls::{ClientTls, Identity},
};

use crate::{Failure, args::ClientArgs, settings};

/// Reads the password and certificates that the arguments and the environment name.
pub(crate) fn load(args: &ClientArgs) -> Result<Connector, Failure> {
    let mut connector = Connector::default();
    let user = args.user.as_deref().unwrap_or(DEFAULT_USER);
    let secret = match &args.password_file {
        Some(file) => Some(file.clone()),
        None => settings::environment::password(std::env::vars_os(), user == ADMIN_USER)?,
    };
    match secret {
        Some(secret) => connector = connector.with_login(user, secret.read()?),
        None if user == ADMIN_USER => {
            let why = "--user admin needs a password: use --password-file or set \
                       HARDLOG_KV_ADMIN_PASSWORD";
            return Err(why.into());
        }
        None => {}
    }
    if let Some(authority) = &args.tls_authority {
        let files = args.tls_certificate.as_deref().zip(args.tls_key.as_deref());
        let identity = files.map(|(certificate, key)| Identity { certificate, key });
        let mut tls = ClientTls::from_files(authority, identity)?;
        if let Some(name) = &args.tls_name {
            tls = tls.with_server_name(name)?;
        }
        connector = connector.with_tls(tls);
    }
    Ok(connector)
}
