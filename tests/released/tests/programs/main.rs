//! A program that uses all that the releases of redlease offered. It only has to compile.
//!
//! `api.rs` was generated from `42283f9e` (0.3.1), which includes the API of all earlier releases.
//! `CONTRIBUTING.md` says how it is generated again for a new release.

#![allow(
    clippy::all,
    dead_code,
    deprecated,
    irrefutable_let_patterns,
    non_snake_case,
    reason = "written by a program, and not run"
)]

#[rustfmt::skip]
mod api;

/// A new reason goes to the end, so that a cast gives the number that it gave in `1c432a1`.
const _: () = assert!(redlease::LostReason::Stolen as isize == 5);
