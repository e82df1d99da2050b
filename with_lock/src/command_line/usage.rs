//! Turns clap's errors into one-line messages. The messages never quote a value from the command
//! line, because it could be a misplaced password or private key.

use std::ffi::{OsStr, OsString};

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::exit::{Failure, USAGE};

const LIST_COMES_FIRST: &str = "list has to come first: with_lock list [OPTIONS] [PREFIX]";

/// Converts clap's error for the arguments in `given` into a usage error.
pub(crate) fn failure(error: clap::Error, given: &[OsString]) -> Failure {
    let message = misplaced_word(&error, given).unwrap_or_else(|| in_one_line(error));
    let mut options = given.iter().take_while(|word| *word != "--");
    Failure::new(USAGE, message)
        .with_hint(options.find_map(|word| pem_hint(word)))
        .with_hint(subcommand_hint(given))
}

/// Returns the syntax for passing an arbitrary key or prefix to the subcommand `word`, or `None` if
/// `word` is not a subcommand. The usual `--` does not work for this, because it introduces a
/// command to run.
pub(crate) fn safe_form(word: &str) -> Option<&'static str> {
    match word {
        "status" => Some("with_lock status --key=KEY"),
        "list" => Some("with_lock list --prefix=PREFIX"),
        "release" => Some("with_lock release --force --key=KEY"),
        _ => None,
    }
}

/// Returns a hint with the correct syntax if the user combined a subcommand with `--`.
fn subcommand_hint(given: &[OsString]) -> Option<String> {
    let form = safe_form(given.get(1)?.to_str()?)?;
    let has_dashes = given.iter().any(|word| word == "--");
    has_dashes.then(|| format!("do not use -- with a subcommand: write {form}"))
}

/// Returns a hint if `word` is the contents of a PEM file rather than its name.
pub(crate) fn pem_hint(word: &OsStr) -> Option<&'static str> {
    let is_pem = word.to_string_lossy().contains("-----BEGIN");
    is_pem.then_some("give the name of a file, not the text of a key or certificate")
}

/// Returns a specific message for two common mistakes: omitting `--` before the command, as
/// flock(1) allows, and putting options before a subcommand.
fn misplaced_word(error: &clap::Error, given: &[OsString]) -> Option<String> {
    // In `with_lock -v list`, clap takes `list` for a key and complains that the command is
    // missing.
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

/// Returns the first paragraph of clap's message as a single line. The remaining paragraphs only
/// repeat the usage.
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
    // clap uses an empty string to report a missing value, so leave that unchanged.
    if let Some(ContextValue::String(value)) = error.get(ContextKind::InvalidValue)
        && !value.is_empty()
    {
        error.insert(ContextKind::InvalidValue, hidden());
    }
}

/// Returns whether `word` looks like `-x` or `--long-name`.
fn is_option_name(word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(name) => name.chars().all(|c| c.is_ascii_lowercase() || c == '-'),
        None => word.starts_with('-') && word.len() == 2,
    }
}
