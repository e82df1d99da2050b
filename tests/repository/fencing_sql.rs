//! Checks that the SQL in the chapter on fencing behaves as the chapter describes. It runs on
//! SQLite, which ships with python3.

use std::process::Command;

/// Runs the chapter's SQL statements, and prints what each one changed or read. It relies on the
/// order in which they appear in the chapter.
const PROGRAM: &str = r#"
import re, sqlite3, sys
text = open(sys.argv[1], encoding="utf-8").read()
invoice, update, upsert, read, fence, take = re.findall(r"```sql\n(.*?)```", text, re.S)
store = sqlite3.connect(":memory:", isolation_level=None)
store.execute(invoice)
store.execute(fence)

def changes(statement, *tokens):
    return [store.execute(statement, {"token": token}).rowcount for token in tokens]

print("upsert", changes(upsert, 5, 5, 4, 6))
print("update", changes(update, 6, 5, 7))
print("read", [store.execute(read, {"token": token}).fetchall() for token in (8, 7)])
print("write after a later holder has read", changes(update, 7, 8))
print("deleted", store.execute("DELETE FROM invoice").rowcount, changes(update, 9))
print("table of tokens", changes(take, 5, 4, 5, 6, 5))
"#;

const EXPECTED_OUTPUT: &str = "\
upsert [1, 1, 0, 1]
update [1, 0, 1]
read [[('settled',)], []]
write after a later holder has read [0, 1]
deleted 1 [0]
table of tokens [1, 0, 1, 1, 0]
";

#[test]
#[ignore = "extended: needs Python"]
fn a_smaller_token_changes_no_row() {
    let chapter = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/fencing.md");
    let output = Command::new("python3")
        .args(["-c", PROGRAM, chapter])
        .output()
        .expect("failed to run python3; install it: apt-get install -y python3");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), EXPECTED_OUTPUT);
}
