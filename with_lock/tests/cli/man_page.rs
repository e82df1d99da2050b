//! The manual page and the completions that the program prints.

use std::collections::BTreeSet;
use std::process::Command;

use testkit::Server;

use crate::common::{end_of, run, with_lock};

fn output(server: &Server, line: &str) -> String {
    let end = end_of(with_lock(server, line).env_remove("REDIS_URL"));
    assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{line}");
    end.stdout
}

/// Returns the subcommands listed in the usage section of `--help`.
fn subcommands(server: &Server) -> BTreeSet<String> {
    let help = output(server, "--help");
    let (usage, _) = help
        .split_once("Arguments:")
        .expect("the help should have an Arguments section");
    let words = usage.lines().filter_map(|line| {
        let rest = line.trim().strip_prefix("with_lock ")?;
        rest.split(' ').next()
    });
    let names = words.filter(|word| word.starts_with(char::is_lowercase));
    let names: BTreeSet<_> = names.map(str::to_owned).collect();
    assert!(names.contains("status") && names.contains("release"));
    names
}

/// Returns the long options that `--help` lists for a subcommand, or for the top level if it is
/// `""`.
fn options(server: &Server, subcommand: &str) -> Vec<String> {
    let help = output(server, &format!("{subcommand} --help"));
    let is_definition = |line: &&str| line.starts_with("  -") || line.starts_with("      --");
    let definitions = help.lines().filter(is_definition);
    let options = definitions.filter_map(|line| line.split(' ').find(|it| it.starts_with("--")));
    let options: Vec<_> = options.map(str::to_owned).collect();
    assert!(options.contains(&"--url".to_owned()), "{help}");
    options
}

#[test]
fn the_manual_page_has_each_subcommand_and_each_option() {
    let server = Server::start();
    let page = output(&server, "--man-page").replace("\\-", "-");
    assert!(page.contains("\n.TH WITH_LOCK 1 "), "{page}");
    let mut parts = options(&server, "");
    for name in subcommands(&server) {
        parts.push(format!(".SH \"WITH_LOCK {}\"", name.to_uppercase()));
        parts.extend(options(&server, &name));
    }
    let sections = [
        "\"EXIT STATUS\"",
        "ENVIRONMENT",
        "SIGNALS",
        "LIMITS",
        "\"DIFFERENCES FROM FLOCK\"",
    ];
    parts.extend(sections.map(|name| format!(".SH {name}")));
    for part in parts {
        let is_option = part.starts_with('-');
        let text = if is_option {
            format!("\\fB{part}\\fR")
        } else {
            part
        };
        assert!(
            page.contains(&text),
            "the manual page should contain {text}:\n{page}"
        );
    }
}

/// Returns the completions that bash offers for the last word of `line`.
fn offered(script: &str, line: &str) -> Vec<String> {
    let call = r#"COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
        _with_lock with_lock "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        echo "${COMPREPLY[@]}""#;
    let mut bash = Command::new("bash");
    bash.args(["-c", &format!("{script}\n{call}"), "bash"]);
    let end = end_of(bash.args(line.split_whitespace()));
    assert_eq!((end.code, &*end.stderr), (Some(0), ""), "{line}");
    end.stdout.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn bash_completes_each_subcommand_and_its_options() {
    let server = Server::start();
    let script = output(&server, "--completions bash");
    assert_eq!(
        offered(&script, "with_lock job --hold-a"),
        ["--hold-at-least"]
    );
    assert_eq!(offered(&script, "with_lock --completions z"), ["zsh"]);
    for name in subcommands(&server) {
        let beginning = format!("with_lock {}", &name[..3]);
        assert_eq!(offered(&script, &beginning), [&*name]);
        let offered = offered(&script, &format!("with_lock {name} --"));
        assert_eq!(
            BTreeSet::from_iter(offered),
            BTreeSet::from_iter(options(&server, &name))
        );
    }
}

#[test]
fn other_shells_get_a_script_and_an_unknown_one_is_refused() {
    let server = Server::start();
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        let script = output(&server, &format!("--completions={shell}"));
        assert!(script.contains("hold-at-least") && script.contains("foreign"));
    }
    for line in ["--completions csh", "--completions", "--man-page job"] {
        let end = end_of(&mut with_lock(&server, line));
        assert_eq!((end.code, &*end.stdout), (Some(64), ""), "{line}");
    }
}

#[test]
fn man_help_and_completions_remain_valid_lock_names() {
    let server = Server::start();
    for key in ["man", "man-page", "completions", "help"] {
        let end = run(&server, key, "echo $REDLEASE_KEY");
        assert_eq!(end.stdout.trim_end(), key, "{end:?}");
    }
}
