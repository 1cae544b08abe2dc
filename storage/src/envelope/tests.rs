//! Tests of the codec, keys and key files.
