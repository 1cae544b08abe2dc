//! Tests of the settings for passwords, client TLS and non-loopback addresses.

use hardlog_kv::access::Password;

use super::*;

const SECRET: &str = "s3cret wörd";

fn secret() -> Password {
    Password::new(SECRET).unwrap()
}

fn saved(bytes: &[u8]) -> Result<Password, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password.txt");
    std::fs::write(&path, bytes).unwrap();
    Secret::File(path).read()
}

#[test]
fn a_password_file_is_the_same_however_an_editor_saves_it() {
    for (start, end) in [("", ""), ("", "\n"), ("", "\r\n"), ("", " \n\n"), ("\u{feff}", "\r\n")] {
        assert_eq!(saved(format!("{start}{SECRET}{end}").as_bytes()), Ok(secret()), "{end:?}");
    }
    let utf16 = format!("\u{feff}{SECRET}\r\n");
    let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(saved(&utf16), Ok(secret()));
}

#[test]
fn an_unusable_password_file_is_named_but_not_shown() {
    let long = "s3cret".repeat(200);
    for (bytes, why) in [
        (&b""[..], "is empty"),
        (b"\r\n", "is empty"),
        (b"s3cret\nother\n", "several lines"),
        (b"s3cret\0", "control character"),
        (b"s3cret\xff", "UTF-8"),
        (long.as_bytes(), "too long"),
    ] {
        let error = saved(bytes).unwrap_err();
        assert!(error.contains("password.txt") && error.contains(why), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
}

#[test]
fn a_password_follows_the_precedence_of_other_settings() {
    let (file, variables) = ("password-file = \"low\"", [("HARDLOG_KV_PASSWORD", SECRET)]);
    let password = |variables, flags| with(file, variables, flags).unwrap().access.password;
    assert_eq!(password(&[], &[]), Some(Secret::File("low".into())));
    assert_eq!(password(&variables, &[]), Some(Secret::Value(secret())));
    assert_eq!(password(&variables, &["--password-file=top"]), Some(Secret::File("top".into())));
    assert!(!format!("{:?}", with(file, &variables, &[])).contains("s3cret"));
}

#[test]
fn a_misplaced_password_is_an_error_that_does_not_show_it() {
    let variable = |name, value| with("", &[(name, value)], &[]).unwrap_err();
    let both = [("HARDLOG_KV_ADMIN_PASSWORD", SECRET), ("HARDLOG_KV_ADMIN_PASSWORD_FILE", "f")];
    let equal = [("HARDLOG_KV_ADMIN_PASSWORD", SECRET), ("HARDLOG_KV_PASSWORD", SECRET)];
    for (error, part) in [
        (with("password = \"s3cret\"", &[], &[]).unwrap_err(), "set password-file"),
        (with("\npassword = s3cret", &[], &[]).unwrap_err(), "line 2"),
        (with("requirepass s3cret", &[], &[]).unwrap_err(), "line 1"),
        (with("s3cret\n", &[], &[]).unwrap_err(), "line 1"),
        (variable("HARDLOG_KV_PASSWD", SECRET), "HARDLOG_KV_PASSWD"),
        (variable("HARDLOG_KV_PASSWORD", "s3cret\nmore"), "several lines"),
        (variable("HARDLOG_KV_PASSWORD", ""), "is empty"),
        (with("", &both, &[]).unwrap_err(), "only one of"),
        (with("", &equal, &[]).unwrap().access.load().unwrap_err().to_string(), "are equal"),
    ] {
        assert!(error.contains(part) && !error.contains("s3cret"), "{error}");
    }
    let digits = "1234567890".repeat(3);
    let error = with(&format!("password = {digits}"), &[], &[]).unwrap_err();
    assert!(error.contains("line 1: password") && !error.contains(&digits), "{error}");
}

#[test]
fn client_tls_needs_a_certificate_and_its_key() {
    for flag in ["--client-tls-certificate=c", "--client-tls-key=k", "--client-tls-authority=a"] {
        assert!(with("", &[], &[flag]).unwrap_err().contains("needs both"), "{flag}");
    }
}

#[test]
fn each_listener_is_judged_on_its_own() {
    let (clients, raft, http) =
        ("--listen=0.0.0.0:1", "--raft-listen=0.0.0.0:2", "--http=0.0.0.0:3");
    let tls = "--client-tls-certificate=c --client-tls-key=k";
    let peer_tls = "--tls-authority=a --tls-certificate=c --tls-key=k";
    let both = format!("{tls} --password-file=p");
    for (line, exposed) in [
        (format!("{clients} {both}"), None),
        (format!("{clients} {tls} --client-tls-authority=a"), None),
        (format!("{clients} {raft} {both} {peer_tls}"), None),
        (format!("{clients} {tls}"), Some("client port 0.0.0.0:1 has no authentication")),
        (format!("{clients} {tls} --admin-password-file=p"), Some("has no authentication")),
        (format!("{clients} --password-file=p"), Some("client port 0.0.0.0:1 has no TLS, so")),
        (format!("{clients} {peer_tls} --insecure-http"), Some("no TLS and no authentication")),
        (format!("{raft} {both} --insecure-http"), Some("Raft port 0.0.0.0:2 has no TLS")),
        (format!("{http} {both} {peer_tls}"), Some("HTTP port 0.0.0.0:3")),
    ] {
        let start = |more| with("", &[], &line.split(' ').chain(more).collect::<Vec<_>>());
        let Some(exposed) = exposed else {
            assert_eq!(start(None).unwrap().exposure_warnings(), [""; 0], "{line}");
            continue;
        };
        let error = start(None).unwrap_err();
        assert!(error.contains(exposed) && error.contains("--insecure"), "{line}: {error}");
        let warnings = start(Some("--insecure")).unwrap().exposure_warnings();
        assert!(matches!(&warnings[..], [one] if one.contains(exposed)), "{line}: {warnings:?}");
    }
    let monitored = with("", &[], &[http, "--insecure-http"]).unwrap();
    assert!(!monitored.insecure && monitored.exposure_warnings()[0].contains("HTTP port"));
}
