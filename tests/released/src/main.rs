//! Generates a program that uses the entire public API of a redlease release.
//!
//! Reads the release's rustdoc JSON from stdin, and writes the program to stdout. See "Releasing"
//! in `CONTRIBUTING.md` for the commands.

mod function;
mod program;
mod public;
mod syntax;

use std::error::Error;
use std::io;

use rustdoc_types::{Crate, FORMAT_VERSION};
use serde_json::Value;

fn main() -> Result<(), Box<dyn Error>> {
    let json: Value = serde_json::from_reader(io::stdin().lock())?;
    let format = &json["format_version"];
    if *format != FORMAT_VERSION {
        return Err(format!(
            "the JSON has format version {format}, but `rustdoc-types` expects {FORMAT_VERSION}; \
             use the version of `rustdoc-types` that matches this toolchain"
        )
        .into());
    }
    let documentation: Crate = serde_json::from_value(json)?;
    print!("{}", program::of(&documentation)?);
    Ok(())
}
