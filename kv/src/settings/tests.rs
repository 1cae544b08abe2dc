mod access;

use super::*;

const PEERS: &str = "1=127.0.0.1:1@2,2=127.0.0.1:3@4";

fn flags(arguments: &[&str]) -> Settings {
    SettingsParser::try_parse_from(arguments).unwrap().settings
}

fn environment(pairs: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    pairs.iter().map(|(name, value)| (name.into(), value.into())).collect()
}

/// Merges a file, environment variables and extra flags with the minimal required flags.
fn with(file: &str, variables: &[(&str, &str)], more: &[&str]) -> Result<NodeSettings, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, file).unwrap();
    let mut arguments = vec!["--id=1", "--dir=d", "--peers", PEERS];
    arguments.extend(more);
    from_sources(flags(&arguments), Some(&path), environment(variables).into_iter())
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let file = "max-clients = 1\ntick = 10\nkeep-behind = 7\n";
    let variables = [("HARDLOG_KV_MAX_CLIENTS", "2"), ("HARDLOG_KV_TICK", "20"), ("HOME", "x")];
    let settings = with(file, &variables, &["--max-clients=3"]).unwrap();
    assert_eq!(settings.clients_max, 3);
    assert_eq!(settings.tick, Duration::from_millis(20));
    assert_eq!((settings.keep_behind, settings.segment_bytes), (7, 64 << 20));
    assert!(!settings.create && !settings.insecure && settings.http.is_none());
    assert_eq!(settings.listen, "127.0.0.1:1".parse().unwrap());
    assert_eq!(settings.raft_listen, "127.0.0.1:2".parse().unwrap());
    assert_eq!(settings.lease_drift_percent, None);
    let settings = with("lease-drift = 5\nraft-listen = \"127.0.0.1:9\"\n", &[], &[]).unwrap();
    assert_eq!(settings.raft_listen, "127.0.0.1:9".parse().unwrap());
    assert_eq!(settings.lease_drift_percent, Some(5));
}

#[test]
fn all_settings_can_come_from_a_file_named_in_the_environment() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let file = format!(
        "id = 2\ndir = \"data\"\npeers = {:?}\ncreate = true\ncluster = \"2a\"\n\
         http = \"127.0.0.1:0\"\nsnapshot-every = 1\nsegment = 8\nstop-timeout = 9\n",
        PEERS.split(',').collect::<Vec<_>>()
    );
    std::fs::write(&path, file).unwrap();
    let variables = environment(&[("HARDLOG_KV_CONFIG", path.to_str().unwrap())]);
    let settings = from_sources(Settings::default(), None, variables.into_iter()).unwrap();
    assert_eq!((settings.id, settings.cluster, settings.create), (2, 0x2a, true));
    assert_eq!((settings.snapshot_every_bytes, settings.segment_bytes), (1 << 20, 8 << 20));
    assert_eq!(settings.stop_timeout, Duration::from_secs(9));
    assert_eq!(settings.peers, PEERS.parse().unwrap());
    let flag = flags(&["--create=false"]);
    let variables = environment(&[("HARDLOG_KV_CONFIG", path.to_str().unwrap())]);
    assert!(!from_sources(flag, None, variables.into_iter()).unwrap().create);
}

#[test]
fn an_unknown_name_is_an_error_in_every_source() {
    for name in ["max_clients", "nonsense", "config", "stop-with-stdin", "help", "x y", "Tick", ""]
    {
        let error = with(&format!("{name:?} = \"1\"\n"), &[], &[]).unwrap_err();
        assert!(error.contains("node.toml: ") && error.contains(name), "{name}: {error}");
    }
    let error = with("", &[("HARDLOG_KV_NONSENSE", "1")], &[]).unwrap_err();
    assert!(error.contains("environment") && error.contains("--nonsense"), "{error}");
    assert!(SettingsParser::try_parse_from(["--nonsense=1"]).is_err());
}

#[test]
fn an_invalid_value_is_reported_with_its_source() {
    for (line, part) in [
        ("tick = 0", "--tick"),
        ("tick = \"fast\"", "--tick"),
        ("max-clients = -1", "--max-clients"),
        ("lease-drift = 51", "--lease-drift"),
        ("create = \"maybe\"", "--create"),
        ("peers = [1]", "peers is not a list"),
        ("tick = 1.5", "tick must be"),
        ("[tick]", "tick must be"),
        ("tick =", "line 1"),
        ("tick = 1\ntick = 2", "duplicate key"),
    ] {
        let error = with(line, &[], &[]).unwrap_err();
        assert!(error.contains("node.toml: ") && error.contains(part), "{line}: {error}");
    }
    let error = with("", &[("HARDLOG_KV_TICK", "0")], &[]).unwrap_err();
    assert!(error.contains("environment") && error.contains("--tick"), "{error}");
}

#[test]
fn missing_and_inconsistent_settings_are_reported() {
    let none = || Vec::new().into_iter();
    let error = |arguments: &[&str]| from_sources(flags(arguments), None, none()).unwrap_err();
    assert!(error(&[]).contains("id is not set"));
    assert!(error(&["--id=1"]).contains("peers is not set"));
    assert!(error(&["--id=3", "--peers", PEERS]).contains("does not include node 3"));
    assert!(error(&["--id=1", "--peers", PEERS]).contains("dir is not set"));
    for beyond in ["--listen=0.0.0.0:1", "--http=0.0.0.0:1"] {
        let arguments = ["--id=1", "--dir=d", "--peers", PEERS, beyond];
        assert!(error(&arguments).contains("insecure"), "{beyond}");
        let arguments = [&arguments[..], &["--insecure"]].concat();
        assert!(from_sources(flags(&arguments), None, none()).is_ok(), "{beyond}");
    }
    let half = ["--id=1", "--dir=d", "--peers", PEERS, "--tls-key=k"];
    assert!(error(&half).contains("set all of"));
    let gone = from_sources(Settings::default(), Some(Path::new("/nonexistent/node.toml")), none());
    assert!(gone.unwrap_err().contains("/nonexistent/node.toml: "));
}

#[test]
fn the_write_limits_fit_in_one_batch_for_every_segment_size() {
    for segment in [4, 5, 63, 64, 65, 1024] {
        let settings = with("", &[], &[&format!("--segment={segment}")]).unwrap();
        let command = settings.command_bytes_max();
        let most = command + settings.unsaved_bytes_max() + settings.append_bytes_max();
        let batch_max = (settings.segment_bytes / 2).min(32 << 20);
        assert!(most + (1 << 16) <= batch_max, "{segment}: {most}");
        assert_eq!(command, (segment << 20 >> 2).min(16 << 20));
    }
}

#[test]
fn values_may_have_units_and_whitespace() {
    let typed = [
        (
            "peers = \"1=127.0.0.1:1@2, 2=127.0.0.1:3@4,\"",
            "peers = \"1=127.0.0.1:1@2,2=127.0.0.1:3@4\"",
        ),
        (
            "peers = [\" 1=127.0.0.1:1@2\", \"2=127.0.0.1:3@4 \",]",
            "peers = \"1=127.0.0.1:1@2,2=127.0.0.1:3@4\"",
        ),
        ("segment = \"64MB\"", "segment = 64"),
        ("segment = \"1 GiB\"", "segment = 1024"),
        ("max-data = \"2T\"", "max-data = 2097152"),
        ("client-timeout = \"60s\"", "client-timeout = 60"),
        ("client-timeout = \"2 min\"", "client-timeout = 120"),
        ("tick = \"40ms\"", "tick = 40"),
        ("tick = \"1s\"", "tick = 1000"),
        ("lease-drift = \"5 %\"", "lease-drift = 5"),
        ("create = \"yes\"", "create = true"),
        ("create = \"Off\"", "create = false"),
        ("max-clients = \"4_096\"", "max-clients = 4096"),
        ("http = \"localhost:80\"", "http = \"127.0.0.1:80\""),
        ("cluster = \"0x2A\"", "cluster = \"2a\""),
    ];
    for (typed, plain) in typed {
        let read = |line: &str| {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("node.toml");
            std::fs::write(&path, line).unwrap();
            file::read(&path).unwrap()
        };
        assert_eq!(read(typed), read(plain), "{typed}");
    }
}

#[test]
fn a_node_may_be_named_and_is_looked_up() {
    let arguments = ["--id=1", "--dir=d", "--peers=1=localhost:1@2,2=127.0.0.1:3@4"];
    let settings = from_sources(flags(&arguments), None, Vec::new().into_iter()).unwrap();
    assert!(settings.listen.ip().is_loopback() && settings.raft_listen.port() == 2);
    assert_eq!(settings.hosts.get(1).unwrap().name, "localhost");
}

#[test]
fn errors_show_the_expected_form() {
    for (line, form) in [
        ("segment = \"512KB\"", "64MB"),
        ("segment = \"64 apples\"", "64MB"),
        ("segment = 3", "from 4 to 1024"),
        ("client-timeout = \"500ms\"", "60s"),
        ("tick = \"fast\"", "40ms"),
        ("lease-drift = \"51%\"", "from 0 to 50"),
        ("create = \"maybe\"", "yes or no"),
        ("max-clients = \"4,096\"", "such as 4096"),
        ("http = \":8001\"", "127.0.0.1:8001"),
        ("peers = \"1=127.0.0.1:1\"", "ID="),
        ("cluster = \"prod\"", "hexadecimal"),
        ("max_clients = 1", "did you mean max-clients"),
        ("dir = data", "quotes"),
    ] {
        let error = with(&format!("\n{line}"), &[], &[]).unwrap_err();
        assert!(error.contains("line 2") && error.contains(form), "{line}: {error}");
    }
}

#[test]
fn quotes_in_variables_are_stripped_except_from_the_log_directory() {
    let quoted = [("HARDLOG_KV_TICK", "\"20\""), ("HARDLOG_KV_TRACE", "'/t/trace'")];
    let settings = with("", &quoted, &[]).unwrap();
    assert_eq!(settings.tick, Duration::from_millis(20));
    assert_eq!(settings.trace.as_deref(), Some(Path::new("/t/trace")));

    let start = |dir: &str| {
        let variables = environment(&[
            ("HARDLOG_KV_ID", "1"),
            ("HARDLOG_KV_PEERS", PEERS),
            ("HARDLOG_KV_DIR", dir),
        ]);
        from_sources(Settings::default(), None, variables.into_iter())
    };
    let here = std::env::current_dir().unwrap();
    for dir in ["\"/var/lib/hardlog\"", "'data'", "~/data", "$HOME/data", " data", "/data "] {
        let error = start(dir).unwrap_err();
        let (_, opens) = error.rsplit_once("opens as ").unwrap();
        assert!(error.starts_with("environment, HARDLOG_KV_DIR: "), "{error}");
        assert_eq!(Path::new(opens).components().as_path(), here.join(dir).components().as_path());
        assert_eq!(start(opens).unwrap().dir, Path::new(opens), "the suggested path must work");
    }
    for dir in ["data", "/var/lib/hard log", "it's", "~data", "a~"] {
        assert_eq!(start(dir).unwrap().dir, Path::new(dir));
    }
}

#[test]
#[cfg(unix)]
fn a_path_in_a_variable_need_not_be_unicode() {
    let path = <OsString as std::os::unix::ffi::OsStringExt>::from_vec(b"gr\xf6".into());
    let names = ["DIR", "PASSWORD_FILE", "PREVIOUS_ENCRYPTION_KEY_FILE"];
    let variables = names.map(|name| (format!("HARDLOG_KV_{name}").into(), path.clone()));
    assert_eq!(environment::read(variables.into_iter()).unwrap().0.dir, Some(path.into()));
}

#[test]
fn the_manual_names_every_setting() {
    let page = include_str!("../../docs/reference.md");
    for setting in SettingsParser::command().get_arguments().filter_map(clap::Arg::get_long) {
        assert!(page.contains(&format!("`{setting}`")), "docs/reference.md omits {setting}");
    }
}

#[test]
fn previous_keys_are_a_list_in_every_source_and_a_key_itself_is_never_a_setting() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = [1, 2, 3].map(|byte| {
        let path = dir.path().join(byte.to_string());
        std::fs::write(&path, [byte; 32]).unwrap();
        path.to_str().unwrap().to_owned()
    });
    let ids = |file: &str, variables: &[(&str, &str)], more: &[&str]| -> Vec<_> {
        let settings = with(&format!("encryption-key-file = {a:?}\n{file}"), variables, more);
        let keys = settings.unwrap().key_files.load(Path::new("d")).unwrap();
        keys.iter().map(hardlog::MasterKey::id).collect()
    };
    let all = [1, 2, 3].map(|byte| hardlog::MasterKey::new([byte; 32]).id());
    let (flag, variable) =
        ("--previous-encryption-key-file", "HARDLOG_KV_PREVIOUS_ENCRYPTION_KEY_FILE");
    let list = format!("previous-encryption-key-file = [{b:?}, {c:?}]");
    assert_eq!(ids(&list, &[], &[]), all);
    assert_eq!(ids("", &[(variable, &format!("{b}, {c}"))], &[]), all);
    assert_eq!(ids("", &[], &[flag, &b, flag, &c]), all);
    assert_eq!(ids("previous-encryption-key-file = []", &[], &[]), all[..1]);
    assert_eq!(ids(&list, &[(variable, "")], &[]), all[..1]);
    let error = with("", &[("HARDLOG_KV_ENCRYPTION_KEY", "s3cret")], &[]).unwrap_err();
    assert!(error.contains("encryption-key-file") && !error.contains("s3cret"), "{error}");
}

#[test]
fn an_encrypted_log_gets_a_warning_unless_peers_use_tls() {
    let warnings = |flags: &[&str]| with("", &[], flags).unwrap().exposure_warnings().len();
    let flags =
        ["--encryption-key-file=k", "--tls-authority=a", "--tls-certificate=c", "--tls-key=t"];
    assert_eq!([warnings(&[]), warnings(&flags[..1]), warnings(&flags)], [0, 1, 0]);
}

#[test]
fn the_grace_period_may_be_zero_or_unlimited() {
    let grace = |text| parse("maybe-lost-grace", text).map(|set| set.policy().maybe_lost_grace);
    assert_eq!(Settings::default().policy(), Policy::default());
    assert_eq!(grace("0"), Ok(Some(Duration::ZERO)));
    assert_eq!(grace("2min"), Ok(Some(Duration::from_secs(120))));
    assert_eq!(grace("unlimited"), Ok(None));
    assert!(grace("-1").unwrap_err().ends_with("or unlimited"));
}

#[test]
fn the_log_level_is_info_unless_another_known_one_is_set() {
    assert_eq!(with("", &[], &[]).unwrap().log_level, Level::INFO);
    let set = |level| with("", &[("HARDLOG_KV_LOG_LEVEL", level)], &[]);
    assert_eq!(set("DEBUG").unwrap().log_level, Level::DEBUG);
    assert!(set("verbose").unwrap_err().contains("error, warn, info or debug"));
}

#[test]
fn a_node_must_accept_at_least_one_client() {
    assert!(SettingsParser::try_parse_from(["--max-clients=0"]).is_err());
    let error = with("max-clients = 0", &[], &[]).unwrap_err();
    assert!(error.contains("max-clients") && error.contains("at least 1"), "{error}");
}

#[test]
fn the_error_for_a_value_of_several_lines_keeps_its_cause() {
    let peers = PEERS.replace(',', "\n\n");
    let from_variable = with("", &[("HARDLOG_KV_PEERS", &peers)], &[]).unwrap_err();
    let from_file = with(&format!("peers = {peers:?}"), &[], &[]).unwrap_err();
    for error in [from_variable, from_file] {
        assert!(error.contains("'--peers'") && error.contains("comma-separated"), "{error}");
    }
}
