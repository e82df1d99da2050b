//! `docs/with_lock.md` agrees with `--help`, and the guide's examples do what it says.

use std::collections::BTreeSet;

use testkit::{Proxy, Server, bare};

use crate::common::{Running, end_of, with_lock};

const PAGE: &str = include_str!("../../../docs/with_lock.md");

fn help(line: &str) -> String {
    let end = end_of(&mut with_lock(&Server::start(), line));
    assert_eq!((end.code, &*end.stderr), (Some(0), ""));
    end.stdout
}

/// Returns the text under a heading of the page.
fn section(name: &str) -> &'static str {
    let (_, rest) = PAGE
        .split_once(&format!("\n## {name}\n"))
        .unwrap_or_else(|| panic!("docs/with_lock.md should have a {name} section"));
    rest.split("\n## ").next().unwrap_or_default()
}

/// Returns the long and short options that follow `mark` at the start of a line in `text`.
#[cfg(feature = "tls")]
fn options(text: &str, mark: &str) -> BTreeSet<String> {
    let lines = text
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix(mark));
    let words = lines.flat_map(|line| {
        let definition = line.split("  ").next().unwrap_or_default();
        let definition = definition.split(" | ").next().unwrap_or_default();
        definition
            .split([' ', ',', '`'])
            .map(str::to_owned)
            .collect::<Vec<_>>()
    });
    words.filter(|word| word.starts_with('-')).collect()
}

// The TLS options do not exist without the feature.
#[cfg(feature = "tls")]
#[test]
fn the_documented_options_match_the_help() {
    let mut known = BTreeSet::new();
    for line in ["--help", "status --help", "list --help", "release --help"] {
        let help = help(line);
        let (_, help) = help
            .split_once("\nOptions:\n")
            .expect("the help should have an Options section");
        let help = help.split("\n\nDurations").next().unwrap_or_default();
        for line in help
            .lines()
            .filter(|line| line.trim_start().starts_with('-'))
        {
            known.extend(options(line, ""));
        }
    }
    assert!(
        known.contains("--wait") && known.contains("-w"),
        "{known:?}"
    );
    assert_eq!(options(section("OPTIONS"), "| "), known);
}

#[test]
fn the_help_describes_the_default_protections() {
    let help = Vec::from_iter(help("--help").split_whitespace().map(str::to_owned)).join(" ");
    for words in ["not noeviction, LRU, LFU or LRM", "2s, or 4s on a cluster"] {
        assert!(help.contains(words), "--help should say {words:?}");
    }
}

#[test]
fn the_documented_exit_statuses_match_the_help() {
    let help = help("--help");
    let (_, table) = help
        .split_once("Exit status:")
        .expect("the help should list the exit statuses");
    let table = table.split("\n\n").next().unwrap_or_default();
    let number = |word: &str| word.parse::<u8>().ok();
    let of_help = table
        .lines()
        .filter_map(|line| number(line.split_whitespace().next()?));
    let page = section("EXIT STATUS").lines();
    let of_page = page.filter_map(|line| number(line.strip_prefix("| ")?.split(' ').next()?));
    let (of_help, of_page): (Vec<_>, Vec<_>) = (of_help.collect(), of_page.collect());
    assert_eq!(of_page, of_help);
    assert_eq!(of_help.len(), 8);
}

#[test]
fn the_documented_environment_variables_match_the_help() {
    let help = help("--help");
    let names = |text: &str| -> BTreeSet<String> {
        let words = text.split(|letter: char| !letter.is_ascii_uppercase() && letter != '_');
        let ours = words.filter(|word| word.starts_with("REDIS_") || word.starts_with("REDLEASE_"));
        ours.map(str::to_owned).collect()
    };
    assert_eq!(names(section("ENVIRONMENT")), names(&help));
}

#[test]
fn the_documented_unit_reports_a_skipped_run_and_can_be_rerun_early() {
    let server = Server::start();
    let arguments_after = |start: &str| {
        let (_, rest) = PAGE.split_once(start).expect(start);
        rest.lines().next().unwrap().trim_end_matches('\\')
    };
    let unit = arguments_after("ExecStart=/usr/local/bin/with_lock ");
    let start = |job| end_of(with_lock(&server, unit).arg(job));
    assert_eq!(start("false").code, Some(1));
    let skipped = start("true");
    assert_eq!(skipped.code, Some(75));
    assert!(skipped.stderr.contains("not acquired"), "{skipped:?}");

    let release = arguments_after("/etc/nightly.env /usr/local/bin/with_lock ");
    assert_eq!(end_of(&mut with_lock(&server, release)).code, Some(0));
    assert_eq!(start("true").code, Some(0));
}

#[test]
fn the_documented_restart_grace_lets_a_job_that_is_cut_off_clean_up() {
    let page = include_str!("../../../docs/quorum.md");
    let (_, rest) = page.split_once("?restart_grace=").unwrap();
    let value = rest.lines().next().unwrap();
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    // A long uptime saves the wait for the grace period.
    let script = "return (redis.call('INFO'):gsub('uptime_in_seconds:', '%01000'))";
    link.replace("INFO", &["EVAL", script, "0"]);
    let url = format!("{}?restart_grace={value}", bare(link.url()));
    let job = "trap 'sleep 1; echo tidy; exit' TERM; echo in; sleep 60 & wait";
    let mut running = Running::start(with_lock(&server, "job -c").arg(job).env("REDIS_URL", url));
    assert_eq!(running.line(), "in");
    link.hold();
    assert_eq!(running.line(), "tidy");
}
