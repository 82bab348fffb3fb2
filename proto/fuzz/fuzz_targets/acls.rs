//! ACLs of NFSv4 and NFSACL, and the locations of a referral.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| forebay_proto_fuzz::properties::acls(data));
