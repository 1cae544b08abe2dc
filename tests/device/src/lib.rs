//! Puts a real file system on a simulated block device. Needs Linux, root and `/dev/fuse`.
//!
//! ```text
//!   file system ─▶ loop device ─▶ one file, served through FUSE ─▶ `Device`
//!   `Mount`                       `serve`
//! ```
//!
//! The device of `tests/volumes` loses power, and that of `benches/volume` delays its requests.

#![cfg(target_os = "linux")]

mod image;
mod mount;

pub use self::{
    image::{Device, Session, serve},
    mount::{Mount, run},
};
