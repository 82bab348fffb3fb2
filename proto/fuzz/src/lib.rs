//! The properties that the fuzz targets check. They live in `tests` directories, so that `cargo test` runs them too.

#[path = "../../../node/server/tests/properties/filehandle.rs"]
pub mod filehandle;
#[path = "../../tests/properties/mod.rs"]
pub mod properties;
