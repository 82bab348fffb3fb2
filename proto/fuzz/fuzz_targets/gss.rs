//! RPCSEC_GSS credentials, context creation results and relayed identities.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| forebay_proto_fuzz::properties::gss(data));
