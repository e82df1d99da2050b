//! Command lines from scripts written for earlier releases, which must keep working. Add lines
//! here, but never change existing ones.

use std::fs;

use certificates::Authority;
use testkit::Servers;

use crate::common::{PROGRAM, answered, ask, end_of, with_lock};

/// The options that `--help` listed in 0.1.0 and 0.1.0-amended, including those of the two
/// subcommands. Both releases have the same options. Exit status 70 does not appear below, because
/// it is reserved for errors that should never happen.
const OPTIONS: &str = "-c --command -n --no-wait -w --wait -E --conflict-exit-code -s --shared -x \
    --exclusive --permits --ttl --hold-at-least --grace -v --verbose -u --url --sentinel --cluster \
    --quorum --tls-ca --tls-cert --tls-key --json --force -h --help -V --version";
/// The options added in 0.2.0.
const OPTIONS_OF_0_2_0: &str = "--nonblock --nonblocking --nb --timeout --max-hold --replicas \
    --restart-grace --owner list --foreign --holder --man-page --completions";
/// The options added in 0.3.0.
const OPTIONS_OF_0_3_0: &str = "--key --prefix";

/// Command lines and their exit statuses. The test substitutes the uppercase placeholders.
const LINES: [(&str, i32); 66] = [
    ("job -- true", 0),
    ("job -c FAIL", 3),
    ("job --command FAIL", 3),
    ("job -c ENVIRONMENT", 0),
    ("-n taken -- true", 75),
    ("--no-wait taken -- true", 75),
    ("-w 2000ms taken -- true", 75),
    ("--wait 2.5 taken -- true", 75),
    ("-n -E 4 taken -- true", 4),
    ("-n --conflict-exit-code 4 taken -- true", 4),
    ("-s shared -- true", 0),
    ("--shared shared -- true", 0),
    ("-x shared -- true", 0),
    ("--exclusive shared -- true", 0),
    ("--permits 2 pool -- true", 0),
    ("--ttl 5s --grace 1m job -- true", 0),
    ("--hold-at-least 1h held -- true", 0),
    ("-n held -- true", 75),
    ("-v job -- true", 0),
    ("--verbose job -- true", 0),
    ("-u URL job -- true", 0),
    ("--url URL job -- true", 0),
    ("-w 10ms -u NOWHERE job -- true", 69),
    ("-w 10ms --sentinel main -u NOWHERE job -- true", 69),
    ("-w 10ms --cluster -u NOWHERE job -- true", 69),
    ("--quorum -u URL -u SECOND -u THIRD job -- true", 0),
    (
        "-w 10ms --tls-ca CA --tls-cert CERTIFICATE --tls-key KEY -u SECURE job -- true",
        69,
    ),
    ("status job", 0),
    ("status --json job", 0),
    ("release --force job", 0),
    ("release job", 64),
    ("-h", 0),
    ("--help", 0),
    ("-V", 0),
    ("--version", 0),
    ("job", 64),
    ("job -c LOSE", 74),
    ("hash -- true", 77),
    ("job -- /", 126),
    ("job -- /nowhere", 127),
    ("job -c KILLED", 128 + 9),
    ("--nonblock taken -- true", 75),
    ("--nonblocking taken -- true", 75),
    ("--nb taken -- true", 75),
    ("--timeout 2 taken -- true", 75),
    ("--max-hold 1h30m job -- true", 0),
    ("--max-hold 100ms job -- sleep 60", 74),
    ("-w 10ms --replicas 1 -u NOWHERE job -- true", 69),
    ("-w 10ms --restart-grace 10s -u NOWHERE job -- true", 69),
    ("--owner web-1 --hold-at-least 1h owned -- true", 0),
    ("status -v owned", 0),
    ("list", 0),
    ("list --json -v own", 0),
    ("release --force -v --holder web-1 owned", 0),
    ("-w 20s owned -- true", 0),
    ("release --force --foreign taken", 0),
    ("-w 20s taken -- true", 0),
    ("--man-page", 0),
    ("--completions bash", 0),
    ("-u WITH_OPTIONS job -- true", 0),
    ("--key status -- true", 0),
    ("--key=-job --hold-at-least 1h -- true", 0),
    ("-n --key=-job -- true", 75),
    ("status --key=-job", 0),
    ("list --prefix own", 0),
    ("release --force --key=-job", 0),
];

#[test]
fn command_lines_of_earlier_releases_keep_their_exit_status() {
    let mut servers = Servers::start(4);
    servers.0[3].kill();
    let [first, second, third, nowhere] = &servers.0[..] else {
        unreachable!();
    };
    let _: () = ask(first, "SET taken other");
    let _: () = ask(first, "HSET hash field value");

    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    let client = authority.client();
    let file = |name: &str, text: String| {
        let path = folder.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let meant = [
        ("URL", first.url()),
        ("WITH_OPTIONS", first.url() + "?report_interval=5&sandbox=1"),
        ("SECOND", second.url()),
        ("THIRD", third.url()),
        ("NOWHERE", nowhere.url()),
        ("SECURE", nowhere.url().replace("redis://", "rediss://")),
        ("CA", file("ca", authority.root())),
        ("CERTIFICATE", file("certificate", client.certificate_pem())),
        ("KEY", file("key", client.key_pem())),
        ("FAIL", "exit 3".to_owned()),
        ("KILLED", "kill -KILL $$".to_owned()),
        ("LOSE", format!("{PROGRAM} release --force job; sleep 60")),
        (
            "ENVIRONMENT",
            "[ $REDLEASE_KEY = job ] && [ $REDLEASE_FENCING_TOKEN -gt 0 ]".to_owned(),
        ),
    ];
    for (line, status) in LINES {
        if line.contains("--tls") && !cfg!(feature = "tls") {
            continue;
        }
        let mut command = with_lock(first, "");
        for word in line.split(' ') {
            let meant = meant.iter().find(|(name, _)| *name == word);
            command.arg(meant.map_or(word, |(_, meant)| meant));
        }
        let end = match status {
            75 => answered(|| end_of(&mut command)),
            _ => end_of(&mut command),
        };
        assert_eq!(end.code, Some(status), "{line}: {end:?}");
    }
}

#[test]
fn each_option_of_earlier_releases_is_covered() {
    let used: Vec<&str> = LINES.iter().flat_map(|(line, _)| line.split(' ')).collect();
    let unused: Vec<_> = [OPTIONS, OPTIONS_OF_0_2_0, OPTIONS_OF_0_3_0]
        .iter()
        .flat_map(|options| options.split_whitespace())
        .filter(|one| !used.contains(one))
        .collect();
    assert!(
        unused.is_empty(),
        "LINES should use every released option, but lacks {unused:?}"
    );
}
