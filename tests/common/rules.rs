//! The documented ACL rules, and helpers to find out what a server denied to a user with such a
//! rule.

use std::collections::HashMap;
use std::error::Error as _;

use redis::Value;
use redlease::Error;
use testkit::{NO_GRACE, Server};

/// The key that the documented rules apply to.
pub const KEY: &str = "lock:invoice:42";

const DATA: &str = include_str!("../../docs/data.md");

const QUORUM: &str = "A server of a quorum";

/// Returns the shell command that a deployment's page prints to create the user.
pub fn printed_command(purpose: &str) -> &'static str {
    let (page, position) = match purpose {
        "One server" => (include_str!("../../docs/one_server.md"), 1),
        "Replicas behind one address" => (include_str!("../../docs/one_address.md"), 1),
        "A master behind sentinels" => (include_str!("../../docs/sentinel.md"), 1),
        "A sentinel" => (include_str!("../../docs/sentinel.md"), 2),
        "A server of a cluster" => (include_str!("../../docs/cluster.md"), 1),
        QUORUM => (include_str!("../../docs/quorum.md"), 1),
        _ => panic!("the guide has no ACL rule for {purpose:?}"),
    };
    let (_, section) = page
        .split_once("\n## The ACL rule\n")
        .expect("the page should have the heading \"The ACL rule\"");
    let block = section.split("```sh\n").nth(position);
    let block = block.expect("the section should have a shell command");
    block.split("```").next().unwrap()
}

/// Returns the words of a printed rule, with its key patterns narrowed to the keys of [`KEY`], so
/// that a test can tell which keys are needed.
pub fn rule(purpose: &str) -> Vec<String> {
    if purpose == "Listing locks" {
        return [rule("One server"), additions(purpose)].concat();
    }
    let (_, words) = printed_command(purpose)
        .split_once("'>secret'")
        .expect("the rule should follow the password");
    let last = match purpose {
        QUORUM => "fence-owner",
        _ => "lock-weights",
    };
    let companions = ["fence", "lock-queue", "lock-waiters", last];
    let words = words.split_whitespace().filter(|word| *word != "\\");
    words
        .flat_map(|word| match word.trim_matches('\'') {
            "~lock:*" => vec![format!("~{KEY}")],
            "~{lock:*" => companions.map(|name| format!("~{{{KEY}}}:{name}")).into(),
            word => vec![word.to_owned()],
        })
        .collect()
}

/// Returns the words that a feature adds to a rule: the first code span in its row of the table.
pub fn additions(purpose: &str) -> Vec<String> {
    let start = format!("| {} |", purpose.to_lowercase());
    let row = DATA.lines().find(|line| line.starts_with(&start));
    let row =
        row.unwrap_or_else(|| panic!("the guide's ACL table should have a row for {purpose:?}"));
    let words = row.split('`').nth(1).unwrap().split_whitespace();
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
