//! Checks the rules in `CONTRIBUTING.md` that a test could break while it still passes.

use std::fs;
use std::path::{Path, PathBuf};

/// The packages in `tests/` whose own tests check a model or a tool, rather than the crate.
const TOOLS: &[&str] = &["tests/models", "tests/testkit", "tests/torture"];

#[test]
fn every_ignored_test_is_a_child_process_or_run_by_ci() {
    for (path, source) in sources("tests").into_iter().chain(sources("src")) {
        for test in source.split("#[ignore").skip(1) {
            // The attribute is also mentioned in comments and strings.
            if test.starts_with("]`") || test.starts_with('"') {
                continue;
            }
            let (attribute, function) = test.split_once("fn ").unwrap();
            let (name, _) = function.split_once('(').unwrap();
            // `cargo extended` skips every name that contains "child".
            let is_extended = attribute.starts_with(" = \"extended: ") && !name.contains("child");
            assert!(
                is_extended || name == "child" || attribute.contains(".ci/full"),
                "{path:?}: the reason for ignoring {name} must start with \"extended: \", and its \
                 name must not contain \"child\""
            );
        }
    }
}

#[test]
fn every_promise_has_an_integration_test_in_the_default_run() {
    let sources = sources("tests");
    let items = sources.iter().flat_map(|(_, source)| source.split("\n\n"));
    let tests: Vec<_> = items.filter(|item| !item.contains("#[ignore")).collect();
    let promises = include_str!("../../docs/promises.md")
        .matches("\n* **P")
        .count();
    assert!(promises > 0, "expected docs/promises.md to list promises");
    for number in 1..=promises {
        let prefix = format!("fn p{number}_");
        let is_tested = tests.iter().any(|test| test.contains(&prefix));
        assert!(is_tested, "P{number} needs a test that is not ignored");
    }
}

#[test]
fn no_test_waits_for_a_release_in_a_way_that_accepts_an_expiry() {
    let mut found = Vec::new();
    for (path, source) in sources("tests")
        .into_iter()
        .chain(sources("with_lock/tests"))
    {
        let calls = ["eventually(", "eventually_blocking("].map(|name| source.split(name).skip(1));
        for call in calls.into_iter().flatten() {
            let statement = call.split(';').next().unwrap();
            let Some((what, condition)) = statement.split_once("||") else {
                continue;
            };
            if is_about_a_missing_key(condition) && !what.contains("expire") {
                found.push(format!("{path:?}: {what}"));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use `testkit::until_released`, or say that the key expires: {found:#?}"
    );
}

fn is_about_a_missing_key(condition: &str) -> bool {
    let mut words = condition.split_whitespace();
    words.any(|word| word.starts_with('!') && word.contains(".exists("))
        || (condition.contains(".with_key(") && condition.contains("== 0"))
        || (condition.contains(".get(") && condition.contains(".is_none()"))
}

/// Returns the path and text of each Rust file below `folder`, except in [`TOOLS`].
fn sources(folder: impl AsRef<Path>) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap() {
        let path = entry.unwrap().path();
        if TOOLS.iter().any(|tool| path.ends_with(tool)) {
            continue;
        }
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).unwrap();
            found.push((path, source));
        }
    }
    found
}

#[test]
fn each_row_of_the_table_of_servers_is_also_a_row_in_the_unit_test() {
    let (_, table) = include_str!("../logged/servers.rs")
        .split_once("\nservers! {")
        .unwrap();
    let (table, _) = table.split_once("\n}").unwrap();
    let names: Vec<_> = table
        .lines()
        .filter_map(|line| line.split_once(": {"))
        .collect();
    assert!(names.len() > 10, "{names:?}");
    let unit_test = include_str!("../../src/backend/redis/vetting/tests.rs");
    for (name, _) in names {
        assert!(
            unit_test.contains(&format!("({:?}, ", name.trim())),
            "{name}"
        );
    }
}
