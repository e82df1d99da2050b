//! The Markdown files read correctly on a repository host, in a package, and in rustdoc.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redlease::Locker;

/// Replaces the link definitions of the guide's pages in rustdoc.
const RUSTDOC_LINKS: &str = "docs/rustdoc/links.md";

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The files with this extension in a folder and below it, without those that tools have put there.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || ["target", "node_modules"].contains(&name.as_str()) {
            continue;
        }
        let path = entry.path();
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|its| its == extension) {
            found.push(path);
        }
    }
    found
}

fn pages() -> Vec<PathBuf> {
    let mut pages = files(root(), "md");
    pages.retain(|page| !page.ends_with(RUSTDOC_LINKS));
    assert!(pages.len() > 10, "the pages were not found");
    pages
}

/// The text of a page without its code blocks, and the code blocks, each beginning with its language.
fn prose_and_code(page: &Path) -> (String, Vec<String>) {
    let text = fs::read_to_string(page).unwrap();
    let prose = text.split("```").step_by(2).collect();
    let code = text.split("```").skip(1).step_by(2).map(str::to_owned);
    (prose, code.collect())
}

/// What stands between `open` and `close` on a page, outside of all code.
fn enclosed(page: &Path, open: &str, close: char) -> Vec<String> {
    let (prose, _) = prose_and_code(page);
    let plain: String = prose.split('`').step_by(2).collect();
    let rests = plain.split(open).skip(1);
    let found = rests.filter_map(|rest| rest.split_once(close));
    found.map(|(inside, _)| inside.to_owned()).collect()
}

/// The name and the target of each line `[name]: target`.
fn definitions(page: &Path) -> Vec<(String, String)> {
    let (prose, _) = prose_and_code(page);
    let lines = prose.lines();
    let found = lines.filter_map(|line| line.strip_prefix('[')?.split_once("]: "));
    let owned = found.map(|(name, target)| (name.to_owned(), target.to_owned()));
    owned.collect()
}

/// The targets of the page's links and pictures, except those on the web.
fn relative_links(page: &Path) -> Vec<String> {
    let mut targets = enclosed(page, "](", ')');
    targets.extend(definitions(page).into_iter().map(|(_, target)| target));
    targets.retain(|target| !target.contains("://"));
    targets
}

/// The file and the anchor that a link on a page leads to.
fn resolve<'a>(page: &Path, link: &'a str) -> (PathBuf, Option<&'a str>) {
    match link.split_once('#') {
        Some(("", anchor)) => (page.to_owned(), Some(anchor)),
        Some((file, anchor)) => (page.with_file_name(file), Some(anchor)),
        None => (page.with_file_name(link), None),
    }
}

/// Whether a heading has this anchor, as repository hosts and rustdoc make them.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    let (prose, _) = prose_and_code(page);
    let headings = prose.lines().filter_map(|line| line.strip_prefix('#'));
    let mut headings = headings.map(|line| line.trim_start_matches(['#', ' ']));
    headings.any(|heading| {
        let mut its = heading.to_lowercase().replace(' ', "-");
        its.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
        its == anchor
    })
}

#[test]
fn each_relative_link_leads_to_a_file_and_a_heading() {
    let mut dead = Vec::new();
    for page in pages() {
        for link in relative_links(&page) {
            let (file, anchor) = resolve(&page, &link);
            if !file.exists() || anchor.is_some_and(|anchor| !has_anchor(&file, anchor)) {
                dead.push((page.clone(), link));
            }
        }
    }
    assert!(dead.is_empty(), "{dead:#?}");
}

#[test]
fn each_link_reference_is_defined() {
    for page in pages() {
        let defined = definitions(&page);
        for used in enclosed(&page, "][", ']') {
            let is_defined = defined.iter().any(|(name, _)| *name == used);
            assert!(is_defined, "{}: [{used}]", page.display());
        }
    }
}

#[test]
fn a_page_of_a_package_links_only_to_files_of_that_package() {
    let library = [
        "docs",
        "src",
        "README.md",
        "CHANGELOG.md",
        "LICENSE-APACHE",
        "LICENSE-MIT",
    ];
    let root = root().canonicalize().unwrap();
    for package in [&library[..], &["with_lock"]] {
        let is_packed = |file: &Path| {
            let file = file.canonicalize().unwrap_or_default();
            package.iter().any(|part| file.starts_with(root.join(part)))
        };
        for page in pages().iter().filter(|page| is_packed(page)) {
            for link in relative_links(page) {
                let (file, _) = resolve(page, &link);
                assert!(is_packed(&file), "{}: {link}", page.display());
            }
        }
    }
}

#[test]
fn a_link_between_pages_of_the_guide_leads_to_the_same_place_in_rustdoc() {
    let in_rustdoc = definitions(&root().join(RUSTDOC_LINKS));
    let is_module = |name: &str| name.contains(".md");
    let mut guide = pages();
    guide.retain(|page| page.starts_with(root().join("docs")));
    for page in guide {
        let place = page.display();
        for target in enclosed(&page, "](", ')') {
            assert!(
                !is_module(&target),
                "{place}: write [text][name] for {target}"
            );
        }
        for (name, target) in definitions(&page) {
            let wanted = (name, format!("crate::guide::{}", target.replace(".md", "")));
            assert!(
                !is_module(&target) || in_rustdoc.contains(&wanted),
                "{place}: {RUSTDOC_LINKS} lacks {wanted:?}"
            );
        }
    }
}

/// Such a link leads to the source on a repository host. Rustdoc does not have that file beside its pages.
#[test]
fn a_link_from_the_guide_to_the_source_leads_to_the_api_documentation_in_rustdoc() {
    let in_rustdoc = definitions(&root().join(RUSTDOC_LINKS));
    let mut guide = pages();
    guide.retain(|page| page.starts_with(root().join("docs")));
    let mut links: Vec<_> = guide.iter().flat_map(|page| definitions(page)).collect();
    links.retain(|(_, target)| target.ends_with(".rs"));
    assert!(!links.is_empty(), "the links were not found");
    links.retain(|(name, _)| in_rustdoc.iter().all(|(other, _)| other != name));
    assert!(links.is_empty(), "{RUSTDOC_LINKS} lacks {links:?}");
}

/// Rustdoc checks the module of such a link, but not the anchor.
#[test]
fn each_link_from_the_source_into_the_guide_leads_to_a_heading() {
    let mut count = 0;
    for file in files(&root().join("src"), "rs") {
        let source = fs::read_to_string(&file).unwrap();
        for rest in source.split("guide::").skip(1) {
            let link = rest.split([')', '`', '\n']).next().unwrap();
            let (name, anchor) = link.split_once('#').unwrap_or((link, ""));
            let page = root().join("docs").join(name).with_extension("md");
            let is_alive = page.exists() && (anchor.is_empty() || has_anchor(&page, anchor));
            assert!(is_alive, "{}: {link}", file.display());
            count += 1;
        }
    }
    assert!(count > 5, "the links were not found");
}

/// Rustdoc hides these lines, but a repository host shows them.
#[test]
fn no_example_has_hidden_lines() {
    for page in pages() {
        let (_, blocks) = prose_and_code(&page);
        let examples = blocks.iter().filter(|block| block.starts_with("rust"));
        for line in examples.flat_map(|example| example.lines()) {
            let is_hidden = line.split_whitespace().next() == Some("#");
            assert!(!is_hidden, "{}: {line}", page.display());
        }
    }
}

/// The rows after a blank line are shown as a paragraph.
#[test]
fn no_table_is_broken() {
    for page in pages() {
        let (prose, _) = prose_and_code(&page);
        for table in prose.split("\n\n").filter(|block| block.starts_with('|')) {
            let rule = table.lines().nth(1).unwrap_or_default();
            assert!(rule.contains("---"), "{}: {table}", page.display());
        }
    }
}

/// The rows of the first table after a heading, as their cells.
fn rows_under(file: &str, heading: &str) -> Vec<Vec<String>> {
    let text = fs::read_to_string(root().join(file)).unwrap();
    let (_, section) = text.split_once(heading).expect(heading);
    let lines = section.lines().map(|line| line.trim_start_matches("/// "));
    let table = lines.skip_while(|line| !line.starts_with("|---")).skip(1);
    let rows = table.map_while(|line| line.strip_prefix("| "));
    rows.map(|row| row.split(" | ").map(str::to_owned).collect())
        .collect()
}

/// The options of a lock in the table of a file, with their defaults.
fn documented_defaults(file: &str) -> Vec<(String, String)> {
    let rows = rows_under(file, "# Options").into_iter();
    let name = |cell: &str| cell.split('`').nth(1).expect("a name").to_owned();
    let mut options: Vec<_> = rows.map(|row| (name(&row[0]), row[1].clone())).collect();
    // A lock has the owner of its locker, which depends on the host.
    options.retain(|(name, _)| name != "owner");
    options.sort();
    options
}

#[test]
fn the_guide_lists_the_options_of_a_lock_with_their_defaults() {
    let defaults = documented_defaults("docs/basics.md");
    assert!(defaults.len() > 5);
    assert_eq!(defaults, documented_defaults("src/lock/mod.rs"));

    // A lock shows the interval that follows from its TTL, and a builder the options as they are set.
    let ttl = Duration::from_secs(60);
    let lock = format!("{:?}", Locker::in_memory().mutex("k").ttl(ttl));
    let builder = format!("{:?}", Locker::builder());
    for (name, default) in defaults {
        let (shown, value) = match default.strip_prefix("ttl/") {
            Some(part) => (&lock, format!("{:?}", ttl / part.parse().unwrap())),
            None if default == "none" => (&builder, "None".to_owned()),
            None => (&builder, default.replace([' ', '`'], "")),
        };
        let field = format!(" {name}: {value},");
        assert!(shown.contains(&field), "{name} is not {default}: {shown}");
    }
}
