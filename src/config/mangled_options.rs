//! Detects an option that would be lost because its name or the separator before it is wrong.
//!
//! Unknown options are ignored, because a URL is often shared with other clients. That must not
//! silently turn off a protection that the user has asked for.

use crate::config::url_parts::normalize;

/// The options that a URL must not lose, each with the word that it is likely to be shortened to.
const OPTIONS: [(&str, &str); 3] = [
    ("wait_for_replicas", "replicas"),
    ("restart_grace", "grace"),
    ("allow_eviction", "eviction"),
];

/// Other clients' names, such as `wait_for_ready`, differ from ours in more letters than this.
const MAX_TYPOS: usize = 3;

/// Returns an error message if an unknown option seems to be, or to contain, another one.
pub(super) fn mangled_option(name: &str, value: &str) -> Option<String> {
    let name = normalize(name);
    let (before_equals_sign, _) = value.rsplit_once('=').unwrap_or_default();
    let mut holds_option = before_equals_sign.contains(['?', '&', ';']);
    for (option, shortened) in OPTIONS {
        let ours = normalize(option);
        if name == shortened || name.contains(&ours) || edit_distance(&name, &ours) <= MAX_TYPOS {
            return Some(format!(
                "the redis url has an unknown option that resembles {option}: write \
                 ?{option}=VALUE, or &{option}=VALUE after another option"
            ));
        }
        holds_option |= normalize(before_equals_sign).contains(&ours);
    }
    let problem = "the redis url has an option inside the value of another: separate them with &";
    holds_option.then(|| problem.to_owned())
}

/// Returns the Levenshtein distance between two ASCII strings.
fn edit_distance(first: &str, second: &str) -> usize {
    let mut row: Vec<usize> = (0..=second.len()).collect();
    for left in first.bytes() {
        let mut next = vec![row[0] + 1];
        for (at, right) in second.bytes().enumerate() {
            let replaced = row[at] + usize::from(left != right);
            next.push(replaced.min(row[at + 1] + 1).min(next[at] + 1));
        }
        row = next;
    }
    row[second.len()]
}
