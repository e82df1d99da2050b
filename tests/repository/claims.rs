//! Checks that the tests named in `claims.md` exist and run. Only a reviewer can tell whether they
//! actually demonstrate their claims.

use std::fs;
use std::path::Path;

#[test]
fn every_test_named_in_claims_md_exists_and_runs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let tests = root.join("tests");
    let claims = fs::read_to_string(tests.join("repository/claims.md")).unwrap();
    let code = claims.split('`').skip(1).step_by(2);
    let named = code.filter_map(|word| word.split_once("::"));
    let suite = fs::read_to_string(tests.join("conformance/cases/mod.rs")).unwrap();
    let mut count = 0;
    for (file, name) in named.filter(|(file, _)| *file != "file") {
        // Tests in other workspace members are named by their path from the repository root.
        let folder = if file.contains("tests/") {
            root
        } else {
            &tests
        };
        let source = fs::read_to_string(folder.join(file).with_extension("rs"));
        let source = source.unwrap_or_else(|error| panic!("{file}: {error}"));
        let (before, _) = source
            .split_once(&format!("fn {name}("))
            .unwrap_or_else(|| panic!("claims.md names {file}::{name}, which does not exist"));
        let attributes = before.rsplit("\n\n").next().unwrap_or_default();
        let is_test = attributes.contains("#[test]") || attributes.contains("#[tokio::test");
        let is_in_suite =
            suite.contains(&format!("::{name}\n")) || suite.contains(&format!("::{name} "));
        let is_skipped = attributes.contains("#[ignore") && !attributes.contains("extended: ");
        let runs = (is_test || is_in_suite) && !is_skipped;
        assert!(runs, "{file}::{name} does not run as a test");
        count += 1;
    }
    assert!(count > 0, "expected claims.md to name at least one test");
}
