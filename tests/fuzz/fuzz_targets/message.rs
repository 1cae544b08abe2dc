//! Fuzzes the transport's decoders for handshakes, frames and messages.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| hardlog_raft::transport::fuzz(data));
