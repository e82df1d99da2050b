//! Checks that the guide's images are embedded in the crate's documentation.
//!
//! The pages in `docs` refer to their images as files, which rustdoc's output does not include.
//! `docs/rustdoc/links.md`, which comes first in rustdoc, therefore defines each image as a data
//! URI.

use std::fmt::Write;
use std::fs;
use std::path::Path;

const LINKS: &str = "docs/rustdoc/links.md";
const REWRITE: &str = "REDLEASE_REWRITE_PICTURES";

/// Returns a link definition that embeds the image as a data URI.
fn definition(name: &str, picture: &str) -> String {
    let mut line = format!("[{name}]: data:image/svg+xml,");
    for byte in picture.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'/' | b':' | b'=' => {
                line.push(byte.into());
            }
            _ => write!(line, "%{byte:02X}").expect("writing to a String cannot fail"),
        }
    }
    line
}

#[test]
fn the_images_embedded_for_rustdoc_are_up_to_date() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = root.join("docs");
    let links = fs::read_to_string(root.join(LINKS)).unwrap();
    let others = links.lines().filter(|line| !line.contains(".svg]: "));
    let mut wanted: Vec<_> = others.map(str::to_owned).collect();
    for entry in fs::read_dir(&docs).unwrap() {
        let page = entry.unwrap().path();
        if page.extension().is_some_and(|extension| extension == "md") {
            for line in fs::read_to_string(&page).unwrap().lines() {
                let Some((name, file)) = line.split_once("]: ") else {
                    continue;
                };
                if file.ends_with(".svg") {
                    assert_eq!(
                        name.strip_prefix('['),
                        Some(file),
                        "{}: an image link must be named after its file",
                        page.display()
                    );
                    let picture = fs::read_to_string(docs.join(file)).unwrap();
                    wanted.push(definition(file, &picture));
                }
            }
        }
    }
    wanted.sort();
    let wanted = wanted.join("\n") + "\n";
    if std::env::var_os(REWRITE).is_some() {
        fs::write(root.join(LINKS), &wanted).unwrap();
    } else {
        assert!(
            links == wanted,
            "{LINKS} is out of date: run {REWRITE}=1 cargo test --test repository pictures"
        );
    }
}
