//! Deletion of the staging log.

use super::*;
use crate::layout::{Classified, classify};

#[test]
fn deleting_the_staging_log_keeps_foreign_files() {
    let staging = healthy(2);
    Dir::ALL.into_iter().for_each(|dir| staging.write_file(dir, "notes.txt", b"keep"));
    delete_staging_log(&staging).unwrap();
    for dir in Dir::ALL {
        let mut names = staging.names(dir);
        names.retain(|name| classify(dir, name) != Classified::Directory);
        assert_eq!(names, ["notes.txt"], "{dir:?}");
    }
}
