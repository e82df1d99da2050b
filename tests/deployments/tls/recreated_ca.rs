//! A private CA that was recreated under the same name.

use certificates::Authority;
use testkit::{Server, Tls};

use crate::tls::trusting;

#[tokio::test]
async fn a_ca_with_another_type_of_key_gets_the_advice_about_root_certificates() {
    let (ecdsa, ed25519) = (Authority::new(), Authority::with_ed25519());
    for (old, new) in [(&ecdsa, &ed25519), (&ed25519, &ecdsa)] {
        let Some(server) = Server::with_tls(Tls::new(new, new.server())) else {
            return;
        };
        let error = trusting(old).connect(server.tls_url()).await.unwrap_err();
        assert!(error.to_string().contains("`root_certificates`"), "{error}");
        let followed = trusting(new).connect(server.tls_url()).await;
        followed.expect("following the advice should work");
    }
}
