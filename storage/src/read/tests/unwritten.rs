//! A read that runs ahead into a batch which is only partly in the file.

use std::sync::Arc;

use hardlog_effort::payloads::Payloads;

use crate::{
    Log, Options,
    fs::{Access, Dir, Fs, sim::SimFs, write_full},
    layout::segment_name,
};

const PAYLOAD_LEN: usize = 200;

/// The write buffer is flushed while the reader copies the same pages, or its write has failed.
#[test]
fn an_iterator_takes_no_old_payload_from_a_write_in_progress() {
    let payload = |id| Payloads::colliding(1).distinct(id, PAYLOAD_LEN);
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(64 << 10).background(false).gather_always(true);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    log.append_commands(1, [payload(1)]).unwrap();
    log.sync().unwrap();
    log.wal().clear_caches();
    let offset = log.wal().writer().stream.offsets().end();
    log.append_commands(1, [payload(2)]).unwrap();

    let mut partial = log.wal().writer().stream.active().recent(offset, usize::MAX).unwrap();
    partial.truncate(partial.len() - PAYLOAD_LEN);
    partial.extend(payload(0));
    let file = fs.open(Dir::Root, &segment_name(1), Access::ReadWrite).unwrap();
    write_full(&*file, &partial, offset).unwrap();

    let found: Vec<_> = log.entries(1..3, u64::MAX).map(|it| it.unwrap().payload).collect();
    assert_eq!(found, [payload(1), payload(2)]);
}
