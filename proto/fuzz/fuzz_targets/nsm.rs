//! Arguments and results of the status monitor.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| forebay_proto_fuzz::properties::nsm(data));
