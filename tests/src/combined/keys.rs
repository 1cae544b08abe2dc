//! Changes the master key and the compression setting between opens, and checks what an encrypted
//! directory reveals without its key.

use std::sync::Arc;

use hardlog::{Error, Options};
use hardlog_effort::payloads::CANARY;

use super::{Check, world::World};
use crate::{files, mode::key, store::Store};

impl World {
    /// The options of the current session, or of the next open.
    pub(super) fn options(&self) -> Options {
        self.mode.apply(self.config.options.clone())
    }

    pub(super) fn change_mode_options(&mut self) {
        self.mode.set_compression(!self.mode_dice.one_in(3));
        if self.mode_dice.one_in(2) {
            self.mode.rotate();
        }
    }

    /// Sometimes checks a copy of a stopped, encrypted directory. It must contain no plaintext, and
    /// an open with a wrong key or none must fail without modifying it, even if it is damaged.
    pub(super) fn check_without_key(&mut self) -> Check {
        if !self.mode.mode.is_encrypted() || !self.mode_dice.one_in(8) {
            return Ok(());
        }
        let copy = self.disk.fs.kill_image();
        let leaks = files::containing(&copy, CANARY);
        ensure!(leaks.is_empty(), "{leaks:?} contain plaintext");
        let before = files::contents(&copy);
        let wrong = self.mode_dice.one_in(2).then(|| key(u64::MAX));
        let options = self.options().keys(wrong);
        match Store::open(Arc::new(copy.clone()), options, self.as_groups) {
            Err(Error::Key { .. }) => self.count("opens refused for lack of the key"),
            Err(e) => return Err(format!("an open without the key returned: {e}")),
            Ok(_) => return Err("an open without the key succeeded".to_owned()),
        }
        ensure!(files::contents(&copy) == before, "an open without the key modified files");
        Ok(())
    }
}
