//! PEM files as editors and shells save them: which forms are accepted, and how the others are
//! reported.

use std::assert_matches;
use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use certificates::Authority;
use redlease::Error;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use testkit::{Identity, Server, Tls};

use crate::tls::lenient_builder;

/// Converts a file's text to the bytes that are saved.
type Saving = fn(&str) -> Vec<u8>;

fn fixture(name: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    root.join("tests/testkit/certificates/files").join(name)
}

fn read(name: &str) -> Vec<u8> {
    fs::read(fixture(name)).unwrap()
}

/// Returns the `Display` and `Debug` output of an error and all of its sources.
fn text_of(error: &Error) -> String {
    let mut text = format!("{error} {error:?}");
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(" {cause} {cause:?}");
        source = cause.source();
    }
    text
}

fn utf_16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    text.encode_utf16().flat_map(to_bytes).collect()
}

/// Formats the text as `echo $KEY` would.
fn on_one_line(text: &str) -> Vec<u8> {
    format!("{}\n", text.trim().replace('\n', " ")).into()
}

/// Formats the text as a JSON string.
fn with_escaped_line_breaks(text: &str) -> Vec<u8> {
    format!("{text:?}").into()
}

#[tokio::test]
async fn a_pem_works_however_an_editor_or_a_shell_saved_it() {
    let (authority, other) = (Authority::new(), Authority::new());
    let tls = Tls::new(&authority, authority.server()).with_client_auth();
    let Some(server) = Server::with_tls(tls) else {
        return;
    };
    let client = authority.client();
    let savings: [(&str, Saving); 8] = [
        ("byte order mark", |text| format!("\u{feff}{text}").into()),
        ("CRLF", |text| text.replace('\n', "\r\n").into()),
        ("UTF-16 LE", |text| utf_16(text, u16::to_le_bytes)),
        ("UTF-16 BE", |text| utf_16(text, u16::to_be_bytes)),
        ("no last line break", |text| text.trim_end().into()),
        ("indented", |text| {
            format!("  {}", text.replace('\n', "\n  ")).into()
        }),
        ("tabs at the end", |text| text.replace('\n', "\t\n").into()),
        ("comment in Latin-1", |text| {
            [b"# Z\xfcrich\n", text.as_bytes()].concat()
        }),
    ];
    let mut failures = Vec::new();
    for (name, save) in savings {
        // Concatenate the files as `cat` would. The relevant CA is not the first one.
        let bundle = [save(&other.root()), save(&authority.root())].concat();
        let builder = lenient_builder().root_certificates(bundle);
        let (certificate, key) = (save(&client.certificate_pem()), save(&client.key_pem()));
        let builder = builder.client_certificate(certificate, key);
        if let Err(error) = builder.connect(server.tls_url()).await {
            failures.push(format!("{name}: {error}"));
        }
    }
    assert_eq!(failures, [""; 0]);

    let both = client.key_pem() + &client.certificate_pem();
    let builder = lenient_builder().root_certificates(authority.root());
    let builder = builder.client_certificate(both.clone(), both);
    builder
        .connect(server.tls_url())
        .await
        .expect("a PEM that holds both the key and the certificate should work");
}

#[tokio::test]
async fn an_authority_that_is_commented_out_is_not_trusted() {
    let (authority, other) = (Authority::new(), Authority::new());
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let bundle = format!("{}# {}", other.root(), authority.root());
    let builder = lenient_builder().root_certificates(bundle);
    let error = builder.connect(server.tls_url()).await.unwrap_err();
    assert_matches!(error, Error::Refused { .. });
}

#[test]
fn an_unusable_file_is_rejected_with_the_cause_and_a_fix() {
    let authority = Authority::new();
    let (root, client) = (authority.root(), authority.client());
    let (certificate, key) = (client.certificate_pem(), client.key_pem());
    let certificate_der = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
    let key_der = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let roots = |pem: &[u8]| lenient_builder().root_certificates(pem);
    let pair =
        |certificate: &[u8], key: &[u8]| lenient_builder().client_certificate(certificate, key);
    let with_key = |key: &[u8]| pair(certificate.as_bytes(), key);
    let with_certificate = |certificate: &[u8]| pair(certificate, key.as_bytes());

    let encrypted = ["is encrypted", "openssl pkey"];
    let one_line = ["lost its line breaks", "in quotes"];
    let cases = [
        (with_key(&read("encrypted.key")), encrypted),
        (with_key(&read("encrypted_traditional.key")), encrypted),
        (roots(&certificate_der), ["DER", "openssl x509 -inform der"]),
        (
            with_certificate(&certificate_der),
            ["DER", "openssl x509 -inform der"],
        ),
        (
            with_key(key_der.secret_der()),
            ["DER", "openssl pkey -inform der"],
        ),
        (with_key(&on_one_line(&key)), one_line),
        (with_key(&with_escaped_line_breaks(&key)), one_line),
        (with_certificate(&on_one_line(&certificate)), one_line),
        (
            roots(&[on_one_line(&root), root.clone().into()].concat()),
            one_line,
        ),
        (
            with_key(&key.as_bytes()[..100]),
            ["cut short", "copy it again"],
        ),
        (with_key(b"client.key"), ["no private key", "not its name"]),
        (roots(b"ca.pem"), ["no certificate", "not its name"]),
        (
            pair(key.as_bytes(), certificate.as_bytes()),
            ["a private key in place of a certificate", "swap"],
        ),
        (
            with_key(certificate.as_bytes()),
            ["a certificate in place of a private key", "swap"],
        ),
        (
            with_certificate((root.clone() + &certificate).as_bytes()),
            ["wrong order", "first"],
        ),
        (
            with_certificate(root.as_bytes()),
            ["does not belong", "was issued for"],
        ),
        (
            pair(&read("version_1.crt"), &read("version_1.key")),
            ["version 1", "-extfile"],
        ),
    ];
    let mut failures = Vec::new();
    for (builder, parts) in cases {
        let said = match builder.connect_lazily("rediss://127.0.0.1:1/") {
            Err(error @ Error::Invalid { .. }) => error.to_string(),
            other => format!("{:?}", other.map(drop)),
        };
        if !parts.iter().all(|part| said.contains(part)) {
            failures.push(format!("{parts:?}: {said}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn a_version_1_server_certificate_is_refused_with_a_fix() {
    let authority = Authority::new();
    let identity = Identity {
        certificate: fixture("version_1.crt"),
        key: fixture("version_1.key"),
    };
    let Some(server) = Server::with_tls(Tls::new(&authority, identity)) else {
        return;
    };
    let builder = lenient_builder().root_certificates(authority.root());
    let error = builder.connect(server.tls_url()).await.unwrap_err();
    assert_matches!(error, Error::Refused { .. });
    let source = error
        .source()
        .expect("the error should have a source")
        .to_string();
    for part in ["version 1", "-extfile", "subjectAltName"] {
        assert!(source.contains(part), "{source}");
    }
}

#[tokio::test]
async fn no_error_shows_a_part_of_a_private_key() {
    let authority = Authority::new();
    let Some(server) = Server::with_tls(Tls::new(&authority, authority.server())) else {
        return;
    };
    let client = authority.client();
    let (certificate, key) = (client.certificate_pem().into_bytes(), client.key_pem());
    let secret = &key
        .lines()
        .nth(2)
        .expect("the key's PEM should have at least three lines")[..12];
    let as_numbers = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
    let savings: [Saving; 4] = [
        on_one_line,
        with_escaped_line_breaks,
        |text| text.replace('\n', "\\n").into(),
        |text| on_one_line(&text[..text.len() - 30]),
    ];
    // With `#insecure`, the key is parsed by the `redis` crate.
    let urls = [
        server.tls_url(),
        format!("{}#insecure", testkit::bare(server.tls_url())),
    ];
    let mut errors = Vec::new();
    for (save, url) in savings
        .iter()
        .flat_map(|save| urls.iter().map(move |url| (save, url)))
    {
        let (key, trusting) = (
            save(&key),
            lenient_builder().root_certificates(authority.root()),
        );
        let files = (certificate.clone(), key.clone());
        let provider = move || std::future::ready(Ok::<_, io::Error>(files.clone()));
        for builder in [
            lenient_builder().root_certificates(&*key),
            trusting.clone().client_certificate(&*certificate, &*key),
            trusting.clone().client_certificate(&*key, &*certificate),
            trusting.client_certificate_from(provider),
        ] {
            errors.push(builder.clone().connect(url).await.unwrap_err());
            errors.push(builder.sentinel([url], "main").await.unwrap_err());
        }
    }
    for text in errors.iter().map(text_of) {
        assert!(!text.contains(secret), "{text}");
        assert!(
            !text.contains(&as_numbers),
            "the error must not show the key's bytes: {text}"
        );
    }
}
