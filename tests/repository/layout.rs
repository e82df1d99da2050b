//! The directories in `src` form layers. A file may only import from its own layer and lower ones.

use std::fs;
use std::path::{Path, PathBuf};

/// The layers, from highest to lowest. Each is either a directory or a single file. A file belongs
/// to the first layer that is a prefix of its path.
const LAYERS: &[&str] = &[
    "lib.rs",
    "blocking/",
    "locker/",
    "lock/",
    "guard.rs",
    "in_memory.rs",
    "acquire/",
    "engine/",
    "table/",
    "lease/",
    "backend/quorum/",
    "backend/redis/server/",
    "backend/redis/router.rs",
    "backend/redis/cluster/",
    "backend/redis/sentinel/",
    "backend/redis/pool/",
    "backend/redis/dial/",
    "backend/redis/connection/",
    "backend/redis/vetting/",
    "backend/redis/errors/",
    "backend/redis/script/",
    "backend/redis/mod.rs",
    "backend/tests/",
    "backend/memory/",
    "backend/",
    "config/",
    "telemetry/",
    "types/",
    "error/",
    "util/",
];
/// Comments, blank lines and a unit test module at the end of the file are not counted.
const MAX_LINES_OF_CODE: usize = 450;
const MAX_FILES_PER_FOLDER: usize = 20;

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// Collects the paths of the Rust files in `folder`, relative to `src` and with `/` as the
/// separator.
fn files(folder: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(source()).unwrap();
            found.push(name.to_string_lossy().replace('\\', "/"));
        }
    }
}

fn all_files() -> Vec<String> {
    let mut found = Vec::new();
    files(&source(), &mut found);
    found
}

fn read(file: &str) -> String {
    fs::read_to_string(source().join(file)).unwrap()
}

fn without_unit_tests(text: &str) -> &str {
    let parts = text.split_once("#[cfg(test)]\nmod tests {");
    parts.map_or(text, |(code, _)| code)
}

/// Returns the index of a file's layer in [`LAYERS`].
fn layer(file: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| file.starts_with(layer))
}

/// Expands a `use` tree such as `a::{b, c::d}` into its individual paths.
fn expand(prefix: &str, tree: &str, paths: &mut Vec<String>) {
    let tree = tree.trim();
    let Some(open) = tree.find('{') else {
        let path = tree.split(" as ").next().unwrap_or_default();
        paths.push(format!("{prefix}{path}"));
        return;
    };
    let prefix = format!("{prefix}{}", &tree[..open]);
    let inside = &tree[open + 1..tree.rfind('}').unwrap()];
    let (mut depth, mut start) = (0, 0);
    for (at, letter) in inside.char_indices().chain([(inside.len(), ',')]) {
        match letter {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                if !inside[start..at].trim().is_empty() {
                    expand(&prefix, &inside[start..at], paths);
                }
                start = at + 1;
            }
            _ => {}
        }
    }
}

/// Returns the expanded paths of every statement that starts with `keyword` at the beginning of a
/// line.
fn statements(text: &str, keyword: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let begins = |at: usize| {
        let line = text[..at].rfind('\n').map_or(0, |end| end + 1);
        text[line..at].chars().all(|letter| letter == ' ')
    };
    for (at, _) in text.match_indices(keyword).filter(|&(at, _)| begins(at)) {
        let rest = &text[at + keyword.len()..];
        let end = rest.find(';').unwrap();
        expand("", &rest[..end], &mut paths);
    }
    paths
}

/// Returns the file that a module path refers to, if there is one.
fn file_of(path: &str) -> Option<String> {
    let mut parts: Vec<&str> = path.split("::").collect();
    while !parts.is_empty() {
        let stem = parts.join("/");
        for file in [format!("{stem}.rs"), format!("{stem}/mod.rs")] {
            if source().join(&file).exists() {
                return Some(file);
            }
        }
        parts.pop();
    }
    None
}

/// Returns the file that defines the item at `path`, following any re-exports.
fn defining_file(path: &str) -> String {
    let file = file_of(path).unwrap_or_else(|| "lib.rs".to_owned());
    let is_named = |reexport: &String| path.split("::").any(|part| part == last_part(reexport));
    match reexports(&read(&file)).into_iter().find(is_named) {
        Some(reexport) if file_of(&reexport).as_ref() != Some(&file) => defining_file(&reexport),
        _ => file,
    }
}

/// Returns the paths within the crate that `text` re-exports.
fn reexports(text: &str) -> Vec<String> {
    let mut paths = statements(text, "pub use ");
    paths.extend(statements(text, "pub(crate) use "));
    let within_crate = |path: &String| path.trim_start_matches("crate::").to_owned();
    let paths = paths.iter().map(within_crate);
    paths.filter(|path| file_of(path).is_some()).collect()
}

fn last_part(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or(path)
}

fn is_test_file(file: &str) -> bool {
    let mut parts = file.trim_end_matches(".rs").split('/');
    parts.any(|part| ["tests", "models"].contains(&part))
}

/// Returns every path within the crate that `text` uses, either in an import or inline. Ignores
/// comments, and names that are only re-exported.
fn paths(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim_start);
    let code = lines.filter(|line| !line.starts_with("//"));
    let code: String = code.flat_map(|line| [line, "\n"]).collect();
    let is_reexport = |statement: &&str| {
        statement.contains("\npub use ") || statement.contains("\npub(crate) use ")
    };
    let rest: String = code
        .split_inclusive(';')
        .filter(|statement| !is_reexport(statement))
        .collect();

    let mut paths = statements(&rest, "use crate::");
    let words = rest.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
    let words: Vec<&str> = words.collect();
    let inline = words.iter().filter_map(|word| word.strip_prefix("crate::"));
    // A path that ends with `::` starts a list in braces, which has already been expanded above.
    let inline = inline.filter(|path| !path.is_empty() && !path.ends_with("::"));
    paths.extend(inline.map(str::to_owned));
    let is_used = |path: &String| {
        let mut first_parts = words.iter().filter_map(|word| word.split("::").next());
        let name = last_part(path);
        name.starts_with(char::is_uppercase) && first_parts.any(|part| part == name)
    };
    paths.extend(reexports(&code).into_iter().filter(is_used));
    paths
}

#[test]
fn every_file_belongs_to_a_layer() {
    let found = all_files();
    for file in &found {
        assert!(layer(file).is_some(), "{file} must belong to one of LAYERS");
    }
    for layer in LAYERS {
        let is_there = found.iter().any(|file| file.starts_with(layer));
        assert!(
            is_there,
            "LAYERS lists {layer}, which matches no file in src"
        );
    }
}

#[test]
fn a_file_imports_only_from_its_own_or_lower_layers() {
    let mut imports = 0;
    for file in all_files() {
        for path in paths(&read(&file)) {
            let imported = defining_file(&path);
            imports += 1;
            assert!(
                layer(&imported) >= layer(&file),
                "{file} must not use crate::{path}, which is in a higher layer"
            );
        }
    }
    assert!(imports > 50, "expected to find more than 50 imports in src");
}

/// The layering test above would not see imports that use `super`.
#[test]
fn imports_outside_tests_do_not_use_super() {
    for file in all_files() {
        let text = read(&file);
        let code = match is_test_file(&file) {
            true => "",
            false => without_unit_tests(&text),
        };
        let short = statements(code, "use super::");
        assert!(
            short.is_empty(),
            "{file} must import {short:?} through crate::, not super::"
        );
    }
}

#[test]
fn files_stay_short() {
    for file in all_files() {
        let text = read(&file);
        let lines = without_unit_tests(&text).lines().map(str::trim);
        let code = lines.filter(|line| !line.is_empty() && !line.starts_with("//"));
        let count = code.count();
        assert!(
            count <= MAX_LINES_OF_CODE,
            "{file} has {count} lines of code, and the limit is {MAX_LINES_OF_CODE}"
        );
    }
}

#[test]
fn folders_stay_small() {
    let found = all_files();
    for file in &found {
        let folder = Path::new(file).parent();
        let is_beside = |other: &&String| Path::new(other).parent() == folder;
        let count = found.iter().filter(is_beside).count();
        assert!(
            count <= MAX_FILES_PER_FOLDER,
            "the folder of {file} has {count} files, and the limit is {MAX_FILES_PER_FOLDER}"
        );
    }
}

/// A subscriber or recorder must never be called where it could interfere with a lock. See
/// `src/telemetry/events.rs`.
#[test]
fn tracing_and_metrics_are_only_called_through_telemetry() {
    let mut spans = 0;
    for file in all_files() {
        let text = read(&file);
        let is_of_metrics = file.starts_with("telemetry/metrics/");
        assert!(
            is_of_metrics || !text.contains("use metrics::"),
            "{file} must record metrics through telemetry/metrics"
        );
        // These files define `event!` and the spans.
        if file.starts_with("telemetry/") && !is_of_metrics {
            continue;
        }
        for (at, _) in text.match_indices("tracing::") {
            if text[..at].ends_with("use ") {
                continue;
            }
            // Ignore whitespace and the braces around a closure's body, because both depend on
            // formatting.
            let before: String = text[..at].split_whitespace().collect();
            assert!(
                before.trim_end_matches('{').ends_with("Span::open(||"),
                "{file} must only call tracing through event! or inside Span::open"
            );
            spans += 1;
        }
    }
    assert!(spans > 0, "expected to find a span in src");
}
