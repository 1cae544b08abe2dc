//! Settings from environment variables: `HARDLOG_KV_MAX_CLIENTS=10` is `--max-clients=10`.
//!
//! Kubernetes injects variables for every Service in a namespace into each pod. For a Service named
//! `hardlog-kv` or `hardlog-kv-…`, they share our prefix. A variable is therefore ignored if both
//! its name and its value have the form that Kubernetes generates.

use std::{
    ffi::{OsStr, OsString},
    net::IpAddr,
    path::{Path, PathBuf},
};

use hardlog::internal::shell_word;
use hardlog_kv::access::Password;

use super::{AccessSettings, KeyFiles, Secret, Settings, parse, values};

/// The prefix of all variable names.
const PREFIX: &str = "HARDLOG_KV_";

/// Returns the settings from the environment, and the path in `HARDLOG_KV_CONFIG`.
pub(super) fn read(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<(Settings, Option<PathBuf>), String> {
    let (mut settings, mut config) = (Settings::default(), None);
    for (variable, value) in variables {
        let Some(name) = variable.to_str().and_then(|name| name.strip_prefix(PREFIX)) else {
            continue;
        };
        let place = |why| format!("environment, {PREFIX}{name}: {why}");
        if is_of_kubernetes(name, &value.to_string_lossy()) {
            continue;
        }
        // `docker run --env-file` does not strip quotes. Strip them here, except from the log
        // directory: see `values::directory`.
        let text = if name == "DIR" { &*value } else { values::bare_path(&value) };
        // An empty list of previous keys is valid, and turns off no protection.
        if text.is_empty() && names_file(name) && name != "PREVIOUS_ENCRYPTION_KEY_FILE" {
            return Err(place("the value is empty; name a file, or unset the variable".to_owned()));
        }
        if name == "CONFIG" {
            config = Some(PathBuf::from(text));
            continue;
        }
        let found = setting(name, text).map_err(place)?;
        let name = name.trim_end_matches("_FILE");
        if settings.access.secret(name).is_some_and(|secret| secret.is_some()) {
            return Err(format!(
                "environment: set only one of {PREFIX}{name} and {PREFIX}{name}_FILE"
            ));
        }
        settings = settings.or(found);
    }
    Ok((settings, config))
}

/// Returns whether a variable's value is the path of a file to read. `name` excludes our prefix.
fn names_file(name: &str) -> bool {
    name == "CONFIG" || name.ends_with("_FILE") || name.contains("TLS_")
}

/// Fails if `path` comes from a variable and names no file. The error omits the path, because the
/// variable may hold the secret itself by mistake. Call this before a function whose errors name
/// the file.
pub(crate) fn check_file(path: &Path) -> Result<(), String> {
    let Err(error) = path.metadata() else { return Ok(()) };
    let holds_path = |value: &str| {
        let value = values::bare(value);
        value.split(',').map(values::bare).chain([value]).any(|item| path.as_os_str() == item)
    };
    for (variable, value) in std::env::vars_os() {
        let variable = variable.to_string_lossy();
        if variable.strip_prefix(PREFIX).is_some_and(names_file)
            && (value == path.as_os_str() || value.to_str().is_some_and(holds_path))
        {
            return Err(format!(
                "environment, {variable}: cannot open the file that it names: {error}. The value \
                 must be a path, and is not shown in case it is a secret"
            ));
        }
    }
    Ok(())
}

/// Returns a client's password from the variables that a node takes it from. Other variables are
/// ignored.
pub(crate) fn password(
    variables: impl Iterator<Item = (OsString, OsString)>,
    admin: bool,
) -> Result<Option<Secret>, String> {
    let name = format!("{PREFIX}{}", if admin { "ADMIN_PASSWORD" } else { "PASSWORD" });
    let file = format!("{name}_FILE");
    let (settings, _) = read(variables.filter(|(given, _)| *given == *name || *given == *file))?;
    Ok(settings.access.password.or(settings.access.admin_password))
}

/// Returns the key files from the variables that a node takes them from. Other variables are
/// ignored.
pub(super) fn key_files(
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<KeyFiles, String> {
    let names = ["", "PREVIOUS_"].map(|which| format!("{PREFIX}{which}ENCRYPTION_KEY_FILE"));
    let wanted = variables.filter(|(given, _)| names.iter().any(|name| *given == **name));
    Ok(read(wanted)?.0.key_files)
}

/// Returns the variables that configure a node, as assignments for a POSIX shell.
///
/// A password is not shown. Its assignment refers to the variable itself, so in a shell that lacks
/// the variable, the node gets an empty password and refuses to start.
pub(crate) fn assignments(variables: impl Iterator<Item = (OsString, OsString)>) -> Vec<String> {
    let assignment = |(variable, value): (OsString, OsString)| {
        let variable = variable.to_str()?;
        match variable.strip_prefix(PREFIX)? {
            name if is_of_kubernetes(name, &value.to_string_lossy()) => None,
            name if AccessSettings::default().secret(name).is_some() => {
                Some(format!("{variable}=\"${variable}\""))
            }
            _ => Some(format!("{variable}={}", shell_word(&value))),
        }
    };
    let mut assignments: Vec<_> = variables.filter_map(assignment).collect();
    assignments.sort();
    assignments
}

/// Parses one variable. Passwords bypass the flag parser, whose errors quote the value.
fn setting(name: &str, text: &OsStr) -> Result<Settings, String> {
    let mut settings = Settings::default();
    let Some(field) = settings.access.secret(name) else {
        return parse(&name.to_lowercase().replace('_', "-"), text);
    };
    let text = text.to_str().ok_or("the value is not valid Unicode")?;
    *field = Some(Secret::Value(Password::new(text).map_err(|why| why.to_string())?));
    Ok(settings)
}

/// Returns whether this is a Kubernetes Service variable. `name` excludes our prefix.
///
/// | name | value |
/// |---|---|
/// | `…SERVICE_HOST` | an address |
/// | `…SERVICE_PORT`, `…SERVICE_PORT_NAME` | a port |
/// | `…PORT`, `…PORT_6379_TCP` | `tcp://10.0.0.1:6379` |
/// | `…PORT_6379_TCP_PROTO`, `_PORT`, `_ADDR` | the parts of that URL |
fn is_of_kubernetes(name: &str, value: &str) -> bool {
    let protocol = |text: &str| ["tcp", "udp", "sctp"].contains(&text.to_lowercase().as_str());
    let port = |text: &str| text.parse::<u16>().is_ok();
    let address = |text: &str| text.parse::<IpAddr>().is_ok();
    let url = |text: &str| text.split_once("://").is_some_and(|(before, _)| protocol(before));
    let words: Vec<&str> = name.split('_').collect();
    match words[..] {
        [.., "SERVICE", "HOST"] => address(value),
        [.., "PORT", number, by, "PROTO"] if port(number) && protocol(by) => protocol(value),
        [.., "PORT", number, by, "PORT"] if port(number) && protocol(by) => port(value),
        [.., "PORT", number, by, "ADDR"] if port(number) && protocol(by) => address(value),
        [.., "PORT", number, by] if port(number) && protocol(by) => url(value),
        [.., "SERVICE", "PORT"] => port(value),
        [.., "PORT"] => url(value),
        _ => words.windows(2).any(|pair| pair == ["SERVICE", "PORT"]) && port(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The variables that a pod gets for a Service with one named port.
    fn of_service(name: &str) -> Vec<(OsString, OsString)> {
        [
            ("SERVICE_HOST", "10.96.0.7"),
            ("SERVICE_PORT", "6379"),
            ("SERVICE_PORT_RESP", "6379"),
            ("PORT", "tcp://10.96.0.7:6379"),
            ("PORT_6379_TCP", "tcp://10.96.0.7:6379"),
            ("PORT_6379_TCP_PROTO", "tcp"),
            ("PORT_6379_TCP_PORT", "6379"),
            ("PORT_6379_TCP_ADDR", "10.96.0.7"),
        ]
        .map(|(variable, value)| (format!("{name}_{variable}").into(), value.into()))
        .to_vec()
    }

    #[test]
    fn kubernetes_service_variables_are_ignored() {
        for service in ["HARDLOG_KV", "HARDLOG_KV_HTTP", "HARDLOG_KV_NODE_1", "REDIS"] {
            let found = read(of_service(service).into_iter());
            assert_eq!(found, Ok((Settings::default(), None)), "{service}");
        }
    }

    #[test]
    fn a_kubernetes_style_name_with_another_value_is_an_unknown_setting() {
        for (name, value) in [
            ("HARDLOG_KV_PORT", "6379"),
            ("HARDLOG_KV_SERVICE_HOST", "db"),
            ("HARDLOG_KV_PORT_6379_TCP", "6379"),
            ("HARDLOG_KV_PORT_6379", "tcp://10.96.0.7:6379"),
            ("HARDLOG_KV_SERVICE", "6379"),
        ] {
            let error = read([(name.into(), value.into())].into_iter()).unwrap_err();
            assert!(error.contains("environment") && error.contains(name), "{name}: {error}");
        }
    }
}
