//! The shared fixtures, and those that only the tests of whole nodes need.

pub mod authority;
pub mod kerberos;

pub use forebay_fixtures::*;
