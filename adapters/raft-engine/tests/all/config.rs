//! Configuration files. `adapters/import` also compares their meaning with raft-engine's.

use std::sync::Arc;

use hardlog::{
    Log,
    fs::{Dir, sim::SimFs},
};
use hardlog_raft_engine::{Config, ReadableSize, RecoveryMode, Version};

#[test]
fn a_file_of_raft_engine_parses_and_round_trips() {
    let text = r#"
        dir = "raft"
        recovery-mode = "tolerate-tail-corruption"
        bytes-per-sync = "4MB"
        target-file-size = 1048576
        purge-threshold = "1.5 GiB"
        format-version = 1
        enable-log-recycle = false
        enable = true
    "#;
    let mut config: Config = toml::from_str(text).unwrap();
    config.sanitize().unwrap();
    assert_eq!(config.recovery_mode, RecoveryMode::TolerateTailCorruption);
    assert_eq!(config.target_file_size, ReadableSize::mb(1));
    assert_eq!(config.purge_threshold, ReadableSize::mb(1536));
    assert_eq!(config.format_version, Version::V1);
    assert_eq!([2, 3].map(Version::from_u64), [Some(Version::V2), None]);
    assert_eq!(toml::from_str::<Config>(&toml::to_string(&config).unwrap()).unwrap(), config);
    assert!(Config { enable_log_recycle: true, ..config }.sanitize().is_err());
}

#[test]
fn obsolete_files_are_recycled_only_with_enable_log_recycle() {
    for enable_log_recycle in [true, false] {
        let config = Config { enable_log_recycle, ..Config::default() };
        let options = config.to_options().segment_size(1 << 20).background(false);
        let disk = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(disk.clone()), options).unwrap();
        log.append_commands(1, ["trimmed"]).unwrap();
        log.rotate_now().unwrap();
        log.trim_prefix(2).unwrap();
        log.reclaim().unwrap();
        let has_spare = disk.names(Dir::Tmp).iter().any(|name| name.starts_with("spare-of-"));
        assert_eq!(has_spare, enable_log_recycle);
    }
}

#[test]
fn the_readme_describes_every_field() {
    let size = Some(ReadableSize(1));
    let mut config = Config { bytes_per_sync: size, memory_limit: size, ..Config::default() };
    config.spill_dir = Some(String::new());
    config.compression_level = Some(1);
    config.prefill_for_recycle = true;
    config.sanitize().unwrap();
    let fields = toml::Table::try_from(config).unwrap();
    assert_eq!(fields.len(), 17);
    for field in fields.keys() {
        assert!(include_str!("../../README.md").contains(&format!("`{field}`")), "{field}");
    }
}
