//! Each setter changes its own setting and no other, in both APIs.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use redlease::{Credentials, Locker, blocking};

/// A valid value for every duration, and the default of none.
const TIME: Duration = Duration::from_secs(7);

/// Returns the fields that only `changed` has in its `Debug` output.
fn new_fields(original: &dyn Debug, changed: &dyn Debug) -> Vec<String> {
    let fields = |value: &dyn Debug| -> BTreeSet<_> {
        let shown = format!("{value:?}");
        let fields = shown.split([',', '{', '}']).map(str::trim);
        let named = fields.filter(|field| field.contains(": "));
        named.map(str::to_owned).collect()
    };
    Vec::from_iter(&fields(changed) - &fields(original))
}

/// Calls each setter on a copy of `original`, and asserts that only the given field changes. Returns
/// the names of the setters.
macro_rules! assert_setters {
    ($original:expr; $($setter:ident($($argument:expr),*) => $field:literal,)*) => {[$({
        let (original, setter) = ($original.clone(), stringify!($setter));
        let fields = new_fields(&original, &original.clone().$setter($($argument),*));
        assert!(
            matches!(&fields[..], [field] if field.starts_with($field)),
            "`{setter}` of {} should only set {:?}, but set {fields:?}",
            std::any::type_name_of_val(&original),
            $field,
        );
        setter
    },)*]};
}

macro_rules! assert_builder_setters {
    ($builder:expr) => {{
        let credentials = async || Ok::<_, String>(Credentials::new("token"));
        assert_setters! {
            $builder;
            address_map(|host, port| (host.to_owned(), port)) => "address_map: Some",
            allow_eviction(true) => "allows_eviction: Some(true)",
            auto_renew(false) => "auto_renew: false",
            command_timeout(TIME) => "command_timeout: 7s",
            credentials(credentials) => "credentials: Some",
            fencing_counter_ttl(TIME) => "counter_ttl: 7s",
            flush_timeout(TIME) => "flush_timeout: 7s",
            handover_for(TIME) => "handover_for: 7s",
            hold_at_least(TIME) => "hold_at_least: Some(7s)",
            max_hold(TIME) => "max_hold: Some(7s)",
            outage_limit(TIME) => "outage_limit: 7s",
            owner("billing") => "owner: Owner(OnceLock(\"billing\"",
            prefix("app:") => "prefix: \"app:\"",
            renew_every(TIME) => "renew_every: Some(7s)",
            restart_grace(TIME) => "restart_grace: Some(7s)",
            ttl(TIME) => "ttl: 7s",
            wait_for_replicas(3) => "replicas: Some(3)",
            wait_limit(TIME) => "wait_limit: Some(7s)",
        }
    }};
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
macro_rules! assert_tls_setters {
    ($builder:expr) => {{
        let identity = async || Ok::<_, String>((Vec::new(), Vec::new()));
        assert_setters! {
            $builder;
            certificate_name("redis.example") => "server_name: Some(\"redis.example\")",
            client_certificate("certificate", "key") => "client: true",
            client_certificate_from(identity) => "client: true",
            root_certificates("roots") => "roots: true",
        }
    }};
}

macro_rules! assert_lock_setters {
    ($lock:expr) => {
        assert_setters! {
            // Otherwise, the interval would change with the TTL.
            $lock.renew_every(Duration::from_secs(2));
            auto_renew(false) => "auto_renew: false",
            handover_for(TIME) => "handover_for: 7s",
            hold_at_least(TIME) => "hold_at_least: 7s",
            max_hold(TIME) => "max_hold: 7s",
            outage_limit(TIME) => "outage_limit: 7s",
            owner("billing") => "owner: \"billing\"",
            renew_every(TIME) => "renew_every: 7s",
            ttl(TIME) => "ttl: 7s",
            wait_limit(TIME) => "wait_limit: 7s",
        }
    };
}

/// Returns the names of the builder's setters, according to its source.
fn builder_setters() -> BTreeSet<&'static str> {
    let source = include_str!("../../src/locker/builder.rs");
    let has_tls = cfg!(any(feature = "tls", feature = "tls-aws-lc-rs"));
    let signatures = source.split("\n    pub fn ").skip(1);
    let names = signatures.map(|rest| &rest[..rest.find(['(', '<']).unwrap()]);
    names
        .filter(|name| has_tls || !name.contains("certificate"))
        .collect()
}

#[test]
fn both_builders_have_the_same_defaults() {
    assert_eq!(
        format!("{:?}", blocking::Locker::builder()),
        format!("{:?}", Locker::builder())
    );
}

#[test]
fn each_setter_of_a_builder_changes_only_its_own_setting() {
    let tested = assert_builder_setters!(Locker::builder()).into_iter();
    assert_builder_setters!(blocking::Locker::builder());
    #[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
    let tested = {
        assert_tls_setters!(blocking::Locker::builder());
        tested.chain(assert_tls_setters!(Locker::builder()))
    };
    assert_eq!(
        BTreeSet::from_iter(tested),
        builder_setters(),
        "every setter of `Builder` should be tested here"
    );
}

#[test]
fn each_setter_of_a_lock_changes_only_its_own_option() {
    let locker = Locker::in_memory();
    let twin = blocking::Locker::from(locker.clone());
    assert_lock_setters!(locker.mutex("k"));
    assert_lock_setters!(twin.mutex("k"));
}
