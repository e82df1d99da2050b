//! Checks that code written for earlier releases of redlease still compiles. Nothing here is run.
//!
//! `api.rs` covers the API of 0.3.15, which includes the API of all earlier releases.
//! `CONTRIBUTING.md` explains how to regenerate it for a new release.

#![allow(
    clippy::all,
    dead_code,
    deprecated,
    irrefutable_let_patterns,
    non_snake_case,
    reason = "generated code that is never run"
)]

#[rustfmt::skip]
mod api;

/// New variants of `LostReason` must be added at the end, so that casting an existing variant gives
/// the same number as in release 0.1.0-amended.
const _: () = assert!(redlease::LostReason::Stolen as isize == 5);
