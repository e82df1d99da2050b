//! Programs that use all that a release of redlease offered. They only have to compile.
//!
//! `CONTRIBUTING.md` says how one is written for a new release. Those that are here never change.

#![allow(
    clippy::all,
    dead_code,
    deprecated,
    irrefutable_let_patterns,
    non_snake_case,
    reason = "written by a program, and not run"
)]

#[rustfmt::skip]
mod of_6bdd33f;

#[rustfmt::skip]
mod of_1c432a1;

#[rustfmt::skip]
mod of_3e84ac7;

/// A new reason goes to the end, so that a cast gives the number that it gave in `1c432a1`.
const _: () = assert!(redlease::LostReason::Stolen as isize == 5);
