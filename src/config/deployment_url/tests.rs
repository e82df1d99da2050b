//! Tests for how deployment URLs are parsed. They do not connect to anything.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::*;

/// Returns the server URLs with their empty parts removed. With Sentinel, the master's URL comes
/// last.
fn servers(url: &str) -> String {
    let (kind, urls) = match parse(url) {
        Ok(Some(ServerUrls::Sentinel { sentinels, master })) => {
            ("sentinel", [sentinels, vec![master]].concat())
        }
        Ok(Some(ServerUrls::Cluster(urls))) => ("cluster", urls),
        Ok(Some(ServerUrls::Quorum(urls))) => ("quorum", urls),
        Ok(None) => panic!("{url} should be recognized as a deployment URL"),
        Err(error) => panic!("{url}: {error}"),
    };
    let short = |url: &String| {
        let url = url.replace("//:@", "//").replace("//@", "//");
        let url = url.replace("?#", "#");
        url.trim_end_matches(['?', '/']).to_owned()
    };
    let urls: Vec<_> = urls.iter().map(short).collect();
    format!("{kind} {}", urls.join(" "))
}

/// Each line has a URL and the server URLs it expands to.
const MEANINGS: &str = "
redis+cluster://a => cluster redis://a
redis+cluster://a:1,b:2/ => cluster redis://a:1 redis://b:2
REDISS+Cluster://a, b/0 => cluster rediss://a/0 rediss://b/0
valkey+cluster://[::1]:1,[::2] => cluster valkey://[::1]:1 valkey://[::2]
valkeys+cluster://a#insecure => cluster valkeys://a/#insecure
redis+cluster://u:p@a,b?protocol=2 => cluster redis://u:p@a/?protocol=2 redis://u:p@b/?protocol=2
redis+cluster://u@a => cluster redis://u@a
redis+cluster://:p,q@a,b => cluster redis://:p,q@a redis://:p,q@b
redis+cluster://:p@q@a,b => cluster redis://:p@q@a redis://:p@q@b
redis+cluster://:%2F%23%40%2C@a => cluster redis://:%2F%23%40%2C@a
redis+cluster://a?client_name=j@h => cluster redis://a/?client_name=j@h
redis-cluster://:p@a:1?node=a:1&node=b%3A2 => cluster redis://:p@a:1 redis://:p@b:2
redis+cluster://a:1?addr=b:2&addr=c:3 => cluster redis://a:1 redis://b:2 redis://c:3
redis+quorum://a,b,c => quorum redis://a redis://b redis://c
rediss+quorum://:p@a,b,c/2 => quorum rediss://:p@a/2 rediss://:p@b/2 rediss://:p@c/2
redis+sentinel://a,b:2/m => sentinel redis://a redis://b:2 redis://m
redis+sentinel://u:p@a/m/3/?protocol=2 => sentinel redis://a redis://u:p@m/3?protocol=2
rediss+sentinel://a/m#insecure => sentinel rediss://a/#insecure rediss://m/#insecure
redis+sentinel://a/My:m%2f1 => sentinel redis://a redis://My%3Am%2F1
redis+sentinel://a/7/0 => sentinel redis://a redis://7/0
redis+sentinel://a/m/2?db=2 => sentinel redis://a redis://m/2?db=2
redis+sentinel://:p@a/m?sentinel_password=s+/%26 => sentinel redis://:s%2B%2F%26@a redis://:p@m
redis+sentinel://a/m?sentinel_username=u&sentinel_password=s => sentinel redis://u:s@a redis://m
redis-sentinel://a,b/m/1 => sentinel redis://a redis://b redis://m/1
redis-sentinel://:p@a,b/1#m => sentinel redis://a redis://b redis://:p@m/1
redis-sentinel://a?sentinelMasterId=m&timeout=1s => sentinel redis://a redis://m/?timeout=1s
redis-sentinel://a/1?node=b&sentinelServiceName=m => sentinel redis://a redis://b redis://m/1
rediss-sentinel://a?sentinelServiceName=m&sentinelPassword=s => sentinel rediss://:s@a rediss://m
";

/// Each line has a URL and a substring of the expected error.
const MISTAKES: &str = "
redis+cluster:// => a host is missing
redis+cluster://a,,b => a host is missing
redis+cluster://a,b, => a host is missing
redis+cluster://a?node= => a host is missing
redis+cluster://a b => a host is not
redis+cluster://a;b => a host is not
redis+cluster://a:65536 => a host is not
redis+cluster://::1 => [IPV6]:PORT
redis+cluster://u%3Ap%40a => a host is not
redis+cluster://a?node=b%2F1 => a host is not
redis+cluster://a,redis://b => the scheme must appear only once
redis+cluster://a/b,c => not a number
redis+cluster://u:1,p/q@a => / as %2F
redis+cluster://u:1?p@a => ? as %3F
redis+cluster://u:1#p@a => # as %23
redis+quorum://:p@a,:q@b,:r@c => the credentials must appear only once
redis+quorum://a,:q@b,c,d => the credentials must appear only once
redis+quorum://a,b,c?node=d => no option `node`
redis+quorum://a,b,c?addr=d => or `addr`
redis+sentinel://a => the name of the master is missing
redis+sentinel://a/0 => the name of the master is missing
redis+sentinel://a//0 => the name of the master is missing
redis+sentinel://m@a => the name of the master is missing
redis-sentinel://a/0#insecure => the name of the master is missing
redis+sentinel://a/m/two => not a number
redis+sentinel://a/m/1/2 => not a number
redis+sentinel://a/m#2 => named twice
redis+sentinel://a/m?sentinelServiceName=n => named twice
redis-sentinel://a?sentinelMasterId=m#n => named twice
redis-sentinel://p@a#m => :PASSWORD@HOST
redis-sentinel://a?sentinelPassword=p#q => # as %23
redis+sentinel://a/m?sentinel_password=p@q => @ as %40
";

fn rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = table.trim().lines();
    lines.map(|line| {
        line.split_once(" => ")
            .expect("each row should have two columns")
    })
}

#[test]
fn a_deployment_url_expands_to_its_server_urls() {
    for (url, meaning) in rows(MEANINGS) {
        assert_eq!(servers(url), meaning, "{url}");
        assert_eq!(servers(&format!(" {url}\r\n")), meaning, "{url}");
    }
}

#[test]
fn the_error_for_a_malformed_url_names_the_problem_and_the_expected_form() {
    for (url, words) in rows(MISTAKES) {
        let error = parse(url).err().expect(url).to_string();
        assert!(error.contains(words), "{url}: {error}");
        assert!(error.contains("; write redis+"), "{url}: {error}");
    }
}

#[test]
fn other_schemes_are_left_to_the_parser_for_one_server() {
    for url in [
        "",
        "redis://a",
        "redis+unix:///a",
        "http+cluster://a",
        "sentinel://a",
    ] {
        assert!(matches!(parse(url), Ok(None)), "{url}");
    }
}

/// Errors and logs include the hosts, the ports and the master's name, so no part of a password may
/// end up in them, even if the password was not percent-encoded.
#[test]
fn a_password_never_leaks_into_a_host_a_master_name_or_an_error() {
    let pieces = [
        "Zq", "Zq", "4711", ",", ",", "@", "/", "#", "?", ":", "&", "=", "%", "%40", " ", "\n",
        ";", "[", "]", "://", "\\",
    ];
    let password = vec(select(pieces.to_vec()), 1..7).prop_map(|pieces| pieces.concat());
    let forms = select(vec![
        "redis+sentinel://:{}@a,b/m",
        "redis+sentinel://u:{}@a/m/1?protocol=2",
        "redis+sentinel://a/m?sentinel_password={}",
        "redis-sentinel://u:{}@a,b#m",
        "redis-sentinel://a?sentinelPassword={}&sentinelServiceName=m",
        "redis-sentinel://a?sentinelPassword={}",
        "redis+cluster://u:{}@a,b",
        "redis-cluster://{}@a?node=b",
        "redis+quorum://u:{}@a,b,c/1",
    ]);
    let config = ProptestConfig {
        cases: 20_000,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(config, seeded);
    let outcome = runner.run(&(forms, password), |(form, password)| {
        let shown = loggable_text(&form.replace("{}", &password));
        prop_assert!(!shown.contains("Zq") && !shown.contains("4711"), "{shown}");
        Ok(())
    });
    outcome.unwrap();
}

fn loggable_text(url: &str) -> String {
    let urls = match parse(url) {
        Ok(Some(ServerUrls::Sentinel { sentinels, master })) => [sentinels, vec![master]].concat(),
        Ok(Some(ServerUrls::Cluster(urls) | ServerUrls::Quorum(urls))) => urls,
        Ok(None) => panic!("{url} should be recognized as a deployment URL"),
        Err(error) => return format!("{error} {error:?}"),
    };
    let infos = urls.into_iter().flat_map(String::into_connection_info);
    infos.map(|info| info.addr().to_string()).collect()
}
