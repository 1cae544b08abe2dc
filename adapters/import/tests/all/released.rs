//! What programs built against release 0.1.5, including its `hardlog-import`, use of a conversion.

use std::path::Path;

use hardlog_raft_engine::{
    Config,
    convert::{SourceError, source::Source},
};

#[test]
fn a_source_keeps_its_arguments_and_the_error_type_of_raft_engine() {
    let _: fn(&[&Path], &Config) -> Result<Source, SourceError> = Source::open;
    let error = SourceError::from(raft_engine::Error::EntryNotFound);
    assert!(matches!(error, SourceError::Engine(raft_engine::Error::EntryNotFound)));
}
