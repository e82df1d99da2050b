//! Says what is wrong with a command line, without quoting a value from it: any value can be a
//! password or a private key in the wrong place.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::exit::{Failure, USAGE};

const LIST_COMES_FIRST: &str = "list has to come first: with_lock list [OPTIONS] [PREFIX]";

/// The failure for a command line that clap refuses.
pub(crate) fn failure(error: clap::Error, given: &[OsString]) -> Failure {
    let message = misplaced_word(&error, given).unwrap_or_else(|| in_one_line(error));
    let mut options = given.iter().take_while(|word| *word != "--");
    Failure::new(USAGE, message)
        .with_hint(options.find_map(|word| pem_hint(word)))
        .with_hint(subcommand_hint(given))
}

/// How to give any text to the subcommand `word`, which `--` does not do: that begins a command. `None` if
/// there is no such subcommand.
pub(crate) fn safe_form(word: &str) -> Option<&'static str> {
    match word {
        "status" => Some("with_lock status --key=KEY"),
        "list" => Some("with_lock list --prefix=PREFIX"),
        "release" => Some("with_lock release --force --key=KEY"),
        _ => None,
    }
}

/// What to write instead of a subcommand with `--`.
fn subcommand_hint(given: &[OsString]) -> Option<String> {
    let form = safe_form(given.get(1)?.to_str()?)?;
    let has_dashes = given.iter().any(|word| word == "--");
    has_dashes.then(|| format!("do not use -- with a subcommand: write {form}"))
}

/// What to write instead, if `word` is the content of a PEM file.
pub(crate) fn pem_hint(word: &OsStr) -> Option<&'static str> {
    let is_pem = word.to_string_lossy().contains("-----BEGIN");
    is_pem.then_some("give the name of a file, not the text of a key or certificate")
}

/// What to write instead of `with_lock KEY COMMAND`, as flock(1) would have it.
fn misplaced_word(error: &clap::Error, given: &[OsString]) -> Option<String> {
    // Options before `list` make it the key of a run, which lacks its command.
    let is_run = given.get(1).is_some_and(|word| word != "release");
    if is_run && error.kind() == ErrorKind::MissingRequiredArgument && given.last()? == "list" {
        return Some(LIST_COMES_FIRST.to_owned());
    }
    let word = unknown_word(error).filter(|word| !word.starts_with('-'))?;
    let before = given.windows(2).find(|pair| pair[1] == word)?[0].to_str();
    Some(match before {
        Some(first @ ("status" | "release")) => {
            format!("{first} has to come first: with_lock {first} [OPTIONS] KEY")
        }
        Some("list") => LIST_COMES_FIRST.to_owned(),
        _ => "write -- before the command: with_lock KEY -- COMMAND".to_owned(),
    })
}

fn unknown_word(error: &clap::Error) -> Option<&str> {
    match (error.kind(), error.get(ContextKind::InvalidArg)?) {
        (ErrorKind::UnknownArgument, ContextValue::String(word)) => Some(word),
        _ => None,
    }
}

/// The first paragraph of what clap says; the others repeat the usage.
fn in_one_line(mut error: clap::Error) -> String {
    hide_values(&mut error);
    let text = error.to_string();
    let paragraph = text.split("\n\n").next().unwrap_or_default();
    let words: Vec<&str> = paragraph.split_whitespace().collect();
    let line = words.join(" ");
    let line = line.strip_prefix("error: ").unwrap_or(&line);
    format!("{line} (see with_lock --help)")
}

fn hide_values(error: &mut clap::Error) {
    let hidden = || ContextValue::String("…".to_owned());
    if unknown_word(error).is_some_and(|word| !is_option_name(word)) {
        error.insert(ContextKind::InvalidArg, hidden());
    }
    // An empty value is clap's sign for a missing one.
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue)
        && !value.is_empty()
    {
        error.insert(ContextKind::InvalidValue, hidden());
    }
}

/// Whether `word` has the form of `-x` or `--long-name`.
fn is_option_name(word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(name) => name.chars().all(|c| c.is_ascii_lowercase() || c == '-'),
        None => word.starts_with('-') && word.len() == 2,
    }
}
