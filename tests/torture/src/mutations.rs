//! Mutation testing: breaks the crate in one way at a time, and requires each bug to be caught.
//!
//! A mutation is a patch in `mutations/`. Its header says what it breaks, and which faults and
//! primitives expose the bug. It is applied to a copy of the workspace, so the crate itself
//! contains no mutation code.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::copy::{self, Copy};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// How many runs may miss a mutation before it counts as not caught. Some bugs only show when a
/// fault hits at the right moment. One that shows in a sixth of the runs is missed by all of them
/// about once in 50,000 times.
const MAX_RUNS: u32 = 60;
const SECONDS_PER_RUN: u32 = 10;

struct Mutation {
    name: String,
    patch: PathBuf,
    what: String,
    /// The kinds of violation that count as a catch, such as `P1`. A busy machine can cause others.
    shows: Vec<String>,
    /// The faults that expose the mutation. `over` is the argument that selects the engine or
    /// servers.
    faults: String,
    over: String,
    /// The argument that selects the primitives.
    primitives: String,
    /// The arguments that set the workers' options.
    options: Vec<String>,
    /// The commit from which half of the workers are built.
    beside: Option<String>,
}

/// Builds and runs the named mutations, or all of them if `only` is empty. The error lists those
/// that were not caught.
pub fn run(only: &[String]) -> Result<()> {
    let mutations = named(only)?;
    // Build these first, because the copy's file lock blocks all other builds, even in this
    // process.
    let earlier = mutations.iter().map(Mutation::earlier_program);
    let earlier = earlier.collect::<Result<Vec<_>>>()?;
    let copy = Copy::of_working_tree()?;
    let mut missed = Vec::new();
    for (mutation, earlier) in mutations.into_iter().zip(earlier) {
        println!(
            "testing the deliberate bug {}: {}",
            mutation.name, mutation.what
        );
        let program = copy.with_mutation(&mutation, || copy.build(&mutation.name))??;
        match catch(&program, earlier.as_deref(), &mutation)? {
            Some((run, violation)) => {
                println!("  the bug was caught in run {run}, as violation {violation}");
            }
            None => {
                println!("  the bug was NOT CAUGHT in {MAX_RUNS} runs");
                missed.push(mutation.name);
            }
        }
    }
    if missed.is_empty() {
        println!("every deliberate bug was caught");
        Ok(())
    } else {
        Err(format!(
            "these deliberate bugs were not caught: {}",
            missed.join(", ")
        )
        .into())
    }
}

/// Applies and compiles every mutation. The error lists those that failed.
pub fn check() -> Result<()> {
    let copy = Copy::of_working_tree()?;
    let mut stale = Vec::new();
    for mutation in named(&[])? {
        let outcome = copy
            .with_mutation(&mutation, || copy.cargo(&["check", "-p", "redlease"]))
            .and_then(|compiled| compiled);
        match outcome {
            Ok(()) => println!("{}.patch applies and compiles", mutation.name),
            Err(error) => {
                println!("{}.patch is OUT OF DATE: {error}", mutation.name);
                stale.push(mutation.name);
            }
        }
    }
    if stale.is_empty() {
        return Ok(());
    }
    let stale = stale.join(", ");
    Err(format!(
        "these patches are out of date: {stale}; tests/torture/README.md explains how to update them"
    )
    .into())
}

fn named(only: &[String]) -> Result<Vec<Mutation>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutations");
    let mut all = Vec::new();
    for entry in std::fs::read_dir(&folder)? {
        all.push(Mutation::read(entry?.path())?);
    }
    all.sort_by(|one, other| one.name.cmp(&other.name));
    for name in only {
        if !all.iter().any(|mutation| mutation.name == *name) {
            return Err(format!(
                "unknown mutation: there is no {name}.patch in {}",
                folder.display()
            )
            .into());
        }
    }
    all.retain(|mutation| only.is_empty() || only.contains(&mutation.name));
    Ok(all)
}

impl Mutation {
    fn read(patch: PathBuf) -> Result<Self> {
        let text = std::fs::read_to_string(&patch)?;
        let find = |name: &str| {
            let mut lines = text.lines();
            lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
        };
        let missing = |name: &str| {
            format!(
                "{} is missing the header line \"{name}: …\"",
                patch.display()
            )
        };
        let field = |name: &str| find(name).ok_or_else(|| missing(name));
        let over = match find("Engine") {
            Some(engine) => format!("--engine={engine}"),
            None => format!("--servers={}", field("Servers")?),
        };
        let primitives = find("Primitives").unwrap_or("mutex");
        let primitives = format!("--primitive={primitives}");
        let options = find("Options").unwrap_or_default().split_whitespace();
        let name = patch.file_stem().unwrap_or_default();
        Ok(Self {
            name: name.to_string_lossy().into_owned(),
            what: field("What")?.to_owned(),
            shows: field("Shows")?.split(" or ").map(str::to_owned).collect(),
            faults: field("Faults")?.to_owned(),
            over,
            primitives,
            options: options.map(str::to_owned).collect(),
            beside: find("Beside").map(str::to_owned),
            patch,
        })
    }

    /// Builds the earlier version that is needed to expose this mutation, if any.
    fn earlier_program(&self) -> Result<Option<PathBuf>> {
        self.beside.as_deref().map(copy::program_of).transpose()
    }
}

impl Copy {
    /// Runs `f` while the mutation is applied to the copy.
    fn with_mutation<T>(&self, mutation: &Mutation, f: impl FnOnce() -> T) -> Result<T> {
        self.apply(mutation, &[])?;
        let outcome = f();
        self.apply(mutation, &["--reverse"])?;
        Ok(outcome)
    }

    fn apply(&self, mutation: &Mutation, how: &[&str]) -> Result<()> {
        let mut git = Command::new("git");
        git.arg("apply").args(how).arg(&mutation.patch);
        // The copy is inside a repository, but is not part of it.
        git.env("GIT_CEILING_DIRECTORIES", &self.target);
        Ok(testkit::run(git.current_dir(&self.folder))?)
    }
}

/// Runs a mutated build until it finds an expected violation. Returns the number of that run and
/// the violation's text.
fn catch(
    program: &Path,
    earlier: Option<&Path>,
    mutation: &Mutation,
) -> Result<Option<(u32, String)>> {
    let beside = earlier.map(|earlier| format!("--beside={}", earlier.display()));
    for run in 1..=MAX_RUNS {
        let output = Command::new(program)
            .arg(format!("--seconds={SECONDS_PER_RUN}"))
            .arg(format!("--seed={run}"))
            .arg(&mutation.over)
            .arg(&mutation.primitives)
            .arg(format!("--fault={}", mutation.faults))
            .args(&mutation.options)
            .args(&beside)
            .output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let output = String::from_utf8_lossy(&output.stdout);
        let is_expected = |violation: &&str| {
            let kind = violation.split(':').next();
            mutation.shows.iter().any(|shown| Some(&**shown) == kind)
        };
        let mut violations = output
            .lines()
            .filter_map(|line| line.strip_prefix("VIOLATION "));
        if let Some(violation) = violations.find(is_expected) {
            return Ok(Some((run, violation.to_owned())));
        }
        println!("  run {run} of at most {MAX_RUNS} did not catch the bug");
        eprint!("{errors}");
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mutation_applies() {
        let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for mutation in named(&[]).unwrap() {
            let mut git = Command::new("git");
            git.args(["apply", "--check"]).arg(&mutation.patch);
            let applied = testkit::run(git.current_dir(&workspace));
            applied.unwrap_or_else(|error| panic!("{}: {error}", mutation.name));
        }
    }
}
