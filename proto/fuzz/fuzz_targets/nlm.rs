//! Arguments and results of the network lock manager.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| forebay_proto_fuzz::properties::nlm(data));
