//! The documented ACL rules, and helpers to find out what a server denied to a user with such a
//! rule.

use std::collections::HashMap;
use std::error::Error as _;

use redis::Value;
use redlease::Error;
use testkit::{NO_GRACE, Server};

/// The key that the documented rules apply to.
pub const KEY: &str = "lock:invoice:42";

const PAGE: &str = include_str!("../../docs/data.md");

/// Returns the words of the rule for "One server", for "A sentinel", or for a row in the table of
/// additions.
pub fn rule(purpose: &str) -> Vec<String> {
    match purpose {
        "One server" => block_under("## Permissions"),
        "A sentinel" => block_under("### On a sentinel"),
        _ => {
            let not_needed = cell(purpose, 2);
            let mut words = rule("One server");
            words.retain(|word| !not_needed.contains(word));
            words.extend(additions(purpose));
            words
        }
    }
}

/// Returns the words that a row in the table adds to the rule for a single server.
pub fn additions(purpose: &str) -> Vec<String> {
    cell(purpose, 1)
}

/// Returns the words in the first text block under a heading.
fn block_under(heading: &str) -> Vec<String> {
    let (_, section) = PAGE
        .split_once(&format!("\n{heading}\n"))
        .unwrap_or_else(|| panic!("the guide should have the heading {heading:?}"));
    let (_, block) = section
        .split_once("```text\n")
        .expect("the guide should have a text block with an ACL rule under the heading");
    let (words, _) = block
        .split_once("```")
        .expect("the guide's text block with the ACL rule should be closed");
    words.split_whitespace().map(str::to_owned).collect()
}

/// Returns the words in the first code span of a cell in the table of additions.
fn cell(purpose: &str, column: usize) -> Vec<String> {
    let start = format!("| {} |", purpose.to_lowercase());
    let row = PAGE.lines().find(|line| line.starts_with(&start));
    let row =
        row.unwrap_or_else(|| panic!("the guide's ACL table should have a row for {purpose:?}"));
    let cell = row.split(" |").nth(column).unwrap();
    let code = cell.split('`').nth(1).unwrap_or_default();
    let words = code.split_whitespace();
    words.map(|word| word.replace("\\|", "|")).collect()
}

/// Returns whether a word in a rule grants a permission. The other words revoke permissions that
/// the user may already have.
pub fn allows(word: &str) -> bool {
    word.starts_with(['+', '~', '&', '%'])
}

/// Resets the user `ann` and gives it a documented rule, without the word `missing`.
pub fn set_acl_rule(server: &Server, rule: &[String], missing: &str) {
    let words = rule.iter().filter(|word| *word != missing);
    let mut all = vec!["reset", "on", ">pw"];
    all.extend(words.map(String::as_str));
    server.set_user("ann", &all);
    server.command::<()>(&["ACL", "LOG", "RESET"]);
}

/// Returns the URL that logs in to `server` as `ann`.
pub fn url_of_ann(server: &Server) -> String {
    format!("redis://ann:pw@127.0.0.1:{}/{NO_GRACE}", server.port)
}

/// Returns the kind and name of everything that the server denied to `ann`.
pub fn refused(server: &Server) -> Vec<(String, String)> {
    let log: Vec<HashMap<String, Value>> = server.command(&["ACL", "LOG", "128"]);
    let text = |entry: &HashMap<String, Value>, field: &str| {
        let value = entry.get(field).cloned().unwrap_or(Value::Nil);
        redis::from_redis_value::<String>(value).unwrap_or_default()
    };
    log.iter()
        .map(|entry| (text(entry, "reason"), text(entry, "object").to_lowercase()))
        .collect()
}

/// Returns whether the server denied something that `word` would have allowed.
pub fn refused_for_missing_right(server: &Server, word: &str) -> bool {
    let (sign, rest) = word.split_at(1);
    let matches = |(kind, object): &(String, String)| match sign {
        "+" => {
            kind == "command"
                && (object == rest
                    || rest.split('|').next() == Some(object) && is_before_redis_7(server))
        }
        "&" => kind == "channel" && object.starts_with(rest.trim_end_matches('*')),
        _ => match rest.strip_suffix('*') {
            Some(start) => kind == "key" && object.starts_with(start),
            None => kind == "key" && object == rest,
        },
    };
    refused(server).iter().any(matches)
}

/// Returns whether the server is older than Redis 7. Such a server has no sharded channels, and
/// reports a subcommand under the name of its parent command in denials and statistics.
pub fn is_before_redis_7(server: &Server) -> bool {
    let known: Vec<Value> = server.command(&["COMMAND", "INFO", "spublish"]);
    known == [Value::Nil]
}

/// Returns the server's message for an error that retrying cannot fix.
pub fn refusal_cause(error: &Error) -> String {
    assert!(matches!(error, Error::Refused { .. }), "{error:?}");
    error
        .source()
        .expect("the error should have a source")
        .to_string()
}
