//! Tests of the cache and of coherence, in front of the model source. Nearly all run in virtual time.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

#[macro_use]
extern crate forebay_fixtures;

mod applications;
mod shared;
mod standalone;
