// Written by the program `released`: do not edit.

#![allow(unused_imports, reason = "one list for all releases")]

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

fn sent<F: Future + Send>(future: F) -> F { future }

use redlease::redis as _;
use redlease::CancellationToken as _;

// redlease::blocking::Builder
fn blocking_Builder_owner(this: redlease::blocking::Builder, label: impl Into<String>) -> redlease::blocking::Builder { redlease::blocking::Builder::owner(this, label) }
fn blocking_Builder_prefix(this: redlease::blocking::Builder, prefix: impl Into<String>) -> redlease::blocking::Builder { redlease::blocking::Builder::prefix(this, prefix) }
fn blocking_Builder_command_timeout(this: redlease::blocking::Builder, timeout: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::command_timeout(this, timeout) }
fn blocking_Builder_flush_timeout(this: redlease::blocking::Builder, timeout: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::flush_timeout(this, timeout) }
fn blocking_Builder_root_certificates(this: redlease::blocking::Builder, pem: impl Into<Vec<u8>>) -> redlease::blocking::Builder { redlease::blocking::Builder::root_certificates(this, pem) }
fn blocking_Builder_client_certificate(this: redlease::blocking::Builder, certificate_pem: impl Into<Vec<u8>>, key_pem: impl Into<Vec<u8>>) -> redlease::blocking::Builder { redlease::blocking::Builder::client_certificate(this, certificate_pem, key_pem) }
fn blocking_Builder_client_certificate_from<F, R, E>(this: redlease::blocking::Builder, provider: F) -> redlease::blocking::Builder where F: Fn() -> R + Send + Sync + 'static, R: Future<Output = Result<(Vec<u8>, Vec<u8>), E>> + Send + 'static, E: Into<Box<dyn Error + Send + Sync>> { redlease::blocking::Builder::client_certificate_from(this, provider) }
fn blocking_Builder_certificate_name(this: redlease::blocking::Builder, name: impl Into<String>) -> redlease::blocking::Builder { redlease::blocking::Builder::certificate_name(this, name) }
fn blocking_Builder_address_map(this: redlease::blocking::Builder, map: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static) -> redlease::blocking::Builder { redlease::blocking::Builder::address_map(this, map) }
fn blocking_Builder_credentials<F, R, E>(this: redlease::blocking::Builder, provider: F) -> redlease::blocking::Builder where F: Fn() -> R + Send + Sync + 'static, R: Future<Output = Result<redlease::Credentials, E>> + Send + 'static, E: Into<Box<dyn Error + Send + Sync>> { redlease::blocking::Builder::credentials(this, provider) }
fn blocking_Builder_wait_for_replicas(this: redlease::blocking::Builder, count: u32) -> redlease::blocking::Builder { redlease::blocking::Builder::wait_for_replicas(this, count) }
fn blocking_Builder_fencing_counter_ttl(this: redlease::blocking::Builder, ttl: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::fencing_counter_ttl(this, ttl) }
fn blocking_Builder_restart_grace(this: redlease::blocking::Builder, longest_ttl: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::restart_grace(this, longest_ttl) }
fn blocking_Builder_ttl(this: redlease::blocking::Builder, ttl: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::ttl(this, ttl) }
fn blocking_Builder_renew_every(this: redlease::blocking::Builder, interval: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::renew_every(this, interval) }
fn blocking_Builder_max_hold(this: redlease::blocking::Builder, limit: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::max_hold(this, limit) }
fn blocking_Builder_auto_renew(this: redlease::blocking::Builder, renew: bool) -> redlease::blocking::Builder { redlease::blocking::Builder::auto_renew(this, renew) }
fn blocking_Builder_handover_for(this: redlease::blocking::Builder, window: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::handover_for(this, window) }
fn blocking_Builder_outage_limit(this: redlease::blocking::Builder, limit: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::outage_limit(this, limit) }
fn blocking_Builder_wait_limit(this: redlease::blocking::Builder, limit: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::wait_limit(this, limit) }
fn blocking_Builder_hold_at_least(this: redlease::blocking::Builder, time: Duration) -> redlease::blocking::Builder { redlease::blocking::Builder::hold_at_least(this, time) }
fn blocking_Builder_connect(this: redlease::blocking::Builder, url: impl AsRef<str>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::connect(this, url) }
fn blocking_Builder_connect_client(this: redlease::blocking::Builder, client: redlease::redis::Client) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::connect_client(this, client) }
fn blocking_Builder_quorum(this: redlease::blocking::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::quorum(this, urls) }
fn blocking_Builder_sentinel(this: redlease::blocking::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>, master: impl AsRef<str>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::sentinel(this, urls, master) }
fn blocking_Builder_cluster(this: redlease::blocking::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::cluster(this, urls) }
fn blocking_Builder_connect_lazily(this: redlease::blocking::Builder, url: impl AsRef<str>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::connect_lazily(this, url) }
fn blocking_Builder_connect_client_lazily(this: redlease::blocking::Builder, client: redlease::redis::Client) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::connect_client_lazily(this, client) }
fn blocking_Builder_quorum_lazily(this: redlease::blocking::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::quorum_lazily(this, urls) }
fn blocking_Builder_sentinel_lazily(this: redlease::blocking::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>, master: impl AsRef<str>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::sentinel_lazily(this, urls, master) }
fn blocking_Builder_cluster_lazily(this: redlease::blocking::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::cluster_lazily(this, urls) }
fn blocking_Builder_in_memory(this: redlease::blocking::Builder) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::in_memory(this) }
fn blocking_Builder_in_memory_on(this: redlease::blocking::Builder, store: &redlease::InMemory) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Builder::in_memory_on(this, store) }
fn blocking_Builder_is() where redlease::blocking::Builder: Clone + Debug + Default + From<redlease::Builder> + From<redlease::blocking::Builder> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::blocking::Campaign
fn blocking_Campaign_is_leader(this: &redlease::blocking::Campaign) -> bool { redlease::blocking::Campaign::is_leader(this) }
fn blocking_Campaign_elected(this: &redlease::blocking::Campaign) -> Result<redlease::blocking::Term, redlease::Error> { redlease::blocking::Campaign::elected(this) }
fn blocking_Campaign_elected_within(this: &redlease::blocking::Campaign, limit: Duration) -> Result<Option<redlease::blocking::Term>, redlease::Error> { redlease::blocking::Campaign::elected_within(this, limit) }
fn blocking_Campaign_step_down(this: &redlease::blocking::Campaign) { redlease::blocking::Campaign::step_down(this) }
fn blocking_Campaign_resign(this: redlease::blocking::Campaign) -> Result<(), redlease::Error> { redlease::blocking::Campaign::resign(this) }
fn blocking_Campaign_is() where redlease::blocking::Campaign: Debug + From<redlease::Campaign> + From<redlease::blocking::Campaign> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::blocking::Term
fn blocking_Term_fencing_token(this: &redlease::blocking::Term) -> u64 { redlease::blocking::Term::fencing_token(this) }
fn blocking_Term_ended(this: &redlease::blocking::Term) -> redlease::CancellationToken { redlease::blocking::Term::ended(this) }
fn blocking_Term_has_ended(this: &redlease::blocking::Term) -> bool { redlease::blocking::Term::has_ended(this) }
fn blocking_Term_ends_within(this: &redlease::blocking::Term, limit: Duration) -> bool { redlease::blocking::Term::ends_within(this, limit) }
fn blocking_Term_renew(this: &redlease::blocking::Term) -> Result<(), redlease::Error> { redlease::blocking::Term::renew(this) }
fn blocking_Term_commit<T>(this: &redlease::blocking::Term, pipeline: &redlease::redis::Pipeline) -> Result<T, redlease::Error> where T: redlease::redis::FromRedisValue { redlease::blocking::Term::commit(this, pipeline) }
fn blocking_Term_is() where redlease::blocking::Term: Clone + Debug + From<redlease::Term> + From<redlease::blocking::Term> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::blocking::LockGuard
fn blocking_LockGuard_key(this: &redlease::blocking::LockGuard) -> &str { redlease::blocking::LockGuard::key(this) }
fn blocking_LockGuard_keys(this: &redlease::blocking::LockGuard) -> impl ExactSizeIterator<Item = &str> { redlease::blocking::LockGuard::keys(this) }
fn blocking_LockGuard_value(this: &redlease::blocking::LockGuard) -> &str { redlease::blocking::LockGuard::value(this) }
fn blocking_LockGuard_is_lost(this: &redlease::blocking::LockGuard) -> bool { redlease::blocking::LockGuard::is_lost(this) }
fn blocking_LockGuard_ensure_held(this: &redlease::blocking::LockGuard) -> Result<(), redlease::Lost> { redlease::blocking::LockGuard::ensure_held(this) }
fn blocking_LockGuard_lost(this: &redlease::blocking::LockGuard) -> redlease::CancellationToken { redlease::blocking::LockGuard::lost(this) }
fn blocking_LockGuard_ended(this: &redlease::blocking::LockGuard) -> redlease::CancellationToken { redlease::blocking::LockGuard::ended(this) }
fn blocking_LockGuard_lost_reason(this: &redlease::blocking::LockGuard) -> Option<redlease::LostReason> { redlease::blocking::LockGuard::lost_reason(this) }
fn blocking_LockGuard_remaining(this: &redlease::blocking::LockGuard) -> Duration { redlease::blocking::LockGuard::remaining(this) }
fn blocking_LockGuard_fencing_token(this: &redlease::blocking::LockGuard) -> u64 { redlease::blocking::LockGuard::fencing_token(this) }
fn blocking_LockGuard_renew(this: &redlease::blocking::LockGuard) -> Result<(), redlease::Error> { redlease::blocking::LockGuard::renew(this) }
fn blocking_LockGuard_extend(this: &redlease::blocking::LockGuard, time: Duration) -> Result<(), redlease::Error> { redlease::blocking::LockGuard::extend(this, time) }
fn blocking_LockGuard_downgrade(this: &redlease::blocking::LockGuard) -> Result<(), redlease::Error> { redlease::blocking::LockGuard::downgrade(this) }
fn blocking_LockGuard_commit<T>(this: &redlease::blocking::LockGuard, pipeline: &redlease::redis::Pipeline) -> Result<T, redlease::Error> where T: redlease::redis::FromRedisValue { redlease::blocking::LockGuard::commit(this, pipeline) }
fn blocking_LockGuard_unlock(this: redlease::blocking::LockGuard) -> Result<(), redlease::Error> { redlease::blocking::LockGuard::unlock(this) }
fn blocking_LockGuard_unlock_after(this: redlease::blocking::LockGuard, time: Duration) -> Result<(), redlease::Error> { redlease::blocking::LockGuard::unlock_after(this, time) }
fn blocking_LockGuard_into_lease(this: redlease::blocking::LockGuard) -> Result<String, redlease::Error> { redlease::blocking::LockGuard::into_lease(this) }
fn blocking_LockGuard_release(this: redlease::blocking::LockGuard) -> Result<redlease::Released, redlease::Error> { redlease::blocking::LockGuard::release(this) }
fn blocking_LockGuard_release_after(this: redlease::blocking::LockGuard, time: Duration) -> Result<redlease::Released, redlease::Error> { redlease::blocking::LockGuard::release_after(this, time) }
fn blocking_LockGuard_is() where redlease::blocking::LockGuard: Debug + From<redlease::LockGuard> + From<redlease::blocking::LockGuard> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::blocking::Lock
fn blocking_Lock_campaign(this: &redlease::blocking::Lock) -> redlease::blocking::Campaign { redlease::blocking::Lock::campaign(this) }
fn blocking_Lock_lock(this: &redlease::blocking::Lock) -> Result<redlease::blocking::LockGuard, redlease::Error> { redlease::blocking::Lock::lock(this) }
fn blocking_Lock_try_lock(this: &redlease::blocking::Lock) -> Result<Option<redlease::blocking::LockGuard>, redlease::Error> { redlease::blocking::Lock::try_lock(this) }
fn blocking_Lock_try_lock_for(this: &redlease::blocking::Lock, limit: Duration) -> Result<Option<redlease::blocking::LockGuard>, redlease::Error> { redlease::blocking::Lock::try_lock_for(this, limit) }
fn blocking_Lock_run_checked<T>(this: &redlease::blocking::Lock, routine: impl FnOnce(&redlease::blocking::LockGuard) -> T) -> Result<T, redlease::Error> { redlease::blocking::Lock::run_checked(this, routine) }
fn blocking_Lock_holder(this: &redlease::blocking::Lock) -> Result<Option<redlease::Holder>, redlease::Error> { redlease::blocking::Lock::holder(this) }
fn blocking_Lock_holders(this: &redlease::blocking::Lock) -> Result<redlease::Holders, redlease::Error> { redlease::blocking::Lock::holders(this) }
fn blocking_Lock_force_release(this: &redlease::blocking::Lock) -> Result<bool, redlease::Error> { redlease::blocking::Lock::force_release(this) }
fn blocking_Lock_force_release_owner(this: &redlease::blocking::Lock, owner: &str) -> Result<bool, redlease::Error> { redlease::blocking::Lock::force_release_owner(this, owner) }
fn blocking_Lock_key(this: &redlease::blocking::Lock) -> &str { redlease::blocking::Lock::key(this) }
fn blocking_Lock_keys(this: &redlease::blocking::Lock) -> impl ExactSizeIterator<Item = &str> { redlease::blocking::Lock::keys(this) }
fn blocking_Lock_ttl(this: redlease::blocking::Lock, ttl: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::ttl(this, ttl) }
fn blocking_Lock_renew_every(this: redlease::blocking::Lock, interval: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::renew_every(this, interval) }
fn blocking_Lock_max_hold(this: redlease::blocking::Lock, limit: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::max_hold(this, limit) }
fn blocking_Lock_auto_renew(this: redlease::blocking::Lock, renew: bool) -> redlease::blocking::Lock { redlease::blocking::Lock::auto_renew(this, renew) }
fn blocking_Lock_handover_for(this: redlease::blocking::Lock, window: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::handover_for(this, window) }
fn blocking_Lock_wait_limit(this: redlease::blocking::Lock, limit: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::wait_limit(this, limit) }
fn blocking_Lock_outage_limit(this: redlease::blocking::Lock, limit: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::outage_limit(this, limit) }
fn blocking_Lock_hold_at_least(this: redlease::blocking::Lock, time: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::hold_at_least(this, time) }
fn blocking_Lock_owner(this: redlease::blocking::Lock, label: impl Into<String>) -> redlease::blocking::Lock { redlease::blocking::Lock::owner(this, label) }
fn blocking_Lock_watch(this: &redlease::blocking::Lock) -> redlease::blocking::Watch { redlease::blocking::Lock::watch(this) }
fn blocking_Lock_give_up_after(this: redlease::blocking::Lock, limit: Duration) -> redlease::blocking::Lock { redlease::blocking::Lock::give_up_after(this, limit) }
fn blocking_Lock_run<T>(this: &redlease::blocking::Lock, routine: impl FnOnce(&redlease::blocking::LockGuard) -> T) -> Result<T, redlease::Error> { redlease::blocking::Lock::run(this, routine) }
fn blocking_Lock_is() where redlease::blocking::Lock: Clone + Debug + From<redlease::Lock> + From<redlease::blocking::Lock> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::blocking::Locker
fn blocking_Locker_connect(url: impl AsRef<str>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Locker::connect(url) }
fn blocking_Locker_quorum(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Locker::quorum(urls) }
fn blocking_Locker_sentinel(urls: impl IntoIterator<Item = impl AsRef<str>>, master: impl AsRef<str>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Locker::sentinel(urls, master) }
fn blocking_Locker_cluster(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::blocking::Locker, redlease::Error> { redlease::blocking::Locker::cluster(urls) }
fn blocking_Locker_in_memory() -> redlease::blocking::Locker { redlease::blocking::Locker::in_memory() }
fn blocking_Locker_builder() -> redlease::blocking::Builder { redlease::blocking::Locker::builder() }
fn blocking_Locker_mutex(this: &redlease::blocking::Locker, key: impl Into<String>) -> redlease::blocking::Lock { redlease::blocking::Locker::mutex(this, key) }
fn blocking_Locker_reader(this: &redlease::blocking::Locker, key: impl Into<String>) -> redlease::blocking::Lock { redlease::blocking::Locker::reader(this, key) }
fn blocking_Locker_writer(this: &redlease::blocking::Locker, key: impl Into<String>) -> redlease::blocking::Lock { redlease::blocking::Locker::writer(this, key) }
fn blocking_Locker_permit(this: &redlease::blocking::Locker, key: impl Into<String>, limit: u64) -> redlease::blocking::Lock { redlease::blocking::Locker::permit(this, key, limit) }
fn blocking_Locker_permits(this: &redlease::blocking::Locker, key: impl Into<String>, count: u64, limit: u64) -> redlease::blocking::Lock { redlease::blocking::Locker::permits(this, key, count, limit) }
fn blocking_Locker_all(this: &redlease::blocking::Locker, keys: impl IntoIterator<Item = impl Into<String>>) -> redlease::blocking::Lock { redlease::blocking::Locker::all(this, keys) }
fn blocking_Locker_adopt(this: &redlease::blocking::Locker, lease: impl AsRef<str>) -> Result<redlease::blocking::LockGuard, redlease::Error> { redlease::blocking::Locker::adopt(this, lease) }
fn blocking_Locker_list(this: &redlease::blocking::Locker, prefix: &str) -> Result<Vec<redlease::LockInfo>, redlease::Error> { redlease::blocking::Locker::list(this, prefix) }
fn blocking_Locker_close(this: &redlease::blocking::Locker, timeout: Duration) -> Result<(), redlease::Error> { redlease::blocking::Locker::close(this, timeout) }
fn blocking_Locker_lock(this: &redlease::blocking::Locker, key: impl Into<String>) -> redlease::blocking::Lock { redlease::blocking::Locker::lock(this, key) }
fn blocking_Locker_is() where redlease::blocking::Locker: Clone + Debug + From<redlease::Locker> + From<redlease::blocking::Locker> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::blocking::Watch
fn blocking_Watch_changed(this: &mut redlease::blocking::Watch) -> Result<redlease::Holders, redlease::Error> { redlease::blocking::Watch::changed(this) }
fn blocking_Watch_changed_within(this: &mut redlease::blocking::Watch, limit: Duration) -> Result<Option<redlease::Holders>, redlease::Error> { redlease::blocking::Watch::changed_within(this, limit) }
fn blocking_Watch_is() where redlease::blocking::Watch: Debug + From<redlease::Watch> + From<redlease::blocking::Watch> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Credentials
fn Credentials_new(password: impl Into<String>) -> redlease::Credentials { redlease::Credentials::new(password) }
fn Credentials_user(this: redlease::Credentials, name: impl Into<String>) -> redlease::Credentials { redlease::Credentials::user(this, name) }
fn Credentials_is() where redlease::Credentials: Clone + Debug + Eq + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Released
fn Released_AlreadyLost(it: redlease::Released) -> Option<()> { if let redlease::Released::AlreadyLost = it { Some(()) } else { None } }
fn new_Released_AlreadyLost((): ()) -> redlease::Released { redlease::Released::AlreadyLost }
fn Released_Freed(it: redlease::Released) -> Option<()> { if let redlease::Released::Freed = it { Some(()) } else { None } }
fn new_Released_Freed((): ()) -> redlease::Released { redlease::Released::Freed }
fn Released_is() where redlease::Released: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Cause
fn Cause_is() where redlease::Cause: Clone + Debug + Deref<Target = dyn Error + Sync + Send> + Display + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Error
fn Error_Closed(it: redlease::Error) -> Option<(Option<Arc<str>>,)> { if let redlease::Error::Closed { key, .. } = it { Some((key,)) } else { None } }
fn Error_Invalid(it: redlease::Error) -> Option<(Option<Arc<str>>, String, Option<redlease::Cause>)> { if let redlease::Error::Invalid { key, problem, source, .. } = it { Some((key, problem, source)) } else { None } }
fn Error_Lost(it: redlease::Error) -> Option<(redlease::Lost,)> { if let redlease::Error::Lost(_0) = it { Some((_0,)) } else { None } }
fn new_Error_Lost((_0,): (redlease::Lost,)) -> redlease::Error { redlease::Error::Lost(_0) }
fn Error_Pipeline(it: redlease::Error) -> Option<(Option<Arc<str>>, redlease::Cause)> { if let redlease::Error::Pipeline { key, source, .. } = it { Some((key, source)) } else { None } }
fn Error_Refused(it: redlease::Error) -> Option<(Option<Arc<str>>, Arc<str>, redlease::Cause)> { if let redlease::Error::Refused { key, server, source, .. } = it { Some((key, server, source)) } else { None } }
fn Error_Taken(it: redlease::Error) -> Option<(Option<Arc<str>>, Duration)> { if let redlease::Error::Taken { key, limit, .. } = it { Some((key, limit)) } else { None } }
fn Error_Unavailable(it: redlease::Error) -> Option<(Option<Arc<str>>, Arc<str>, redlease::Cause)> { if let redlease::Error::Unavailable { key, server, source, .. } = it { Some((key, server, source)) } else { None } }
fn Error_key(this: &redlease::Error) -> Option<&str> { redlease::Error::key(this) }
fn Error_is() where redlease::Error: Clone + Debug + Display + Error + From<redlease::Lost> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Lost
fn Lost_key(this: &redlease::Lost) -> &str { redlease::Lost::key(this) }
fn Lost_reason(this: &redlease::Lost) -> redlease::LostReason { redlease::Lost::reason(this) }
fn Lost_is() where redlease::Lost: Clone + Debug + Display + Error + From<redlease::Lost> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::LostReason
fn LostReason_Closed(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::Closed = it { Some(()) } else { None } }
fn new_LostReason_Closed((): ()) -> redlease::LostReason { redlease::LostReason::Closed }
fn LostReason_Forked(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::Forked = it { Some(()) } else { None } }
fn new_LostReason_Forked((): ()) -> redlease::LostReason { redlease::LostReason::Forked }
fn LostReason_Expired(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::Expired = it { Some(()) } else { None } }
fn new_LostReason_Expired((): ()) -> redlease::LostReason { redlease::LostReason::Expired }
fn LostReason_MaxHold(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::MaxHold = it { Some(()) } else { None } }
fn new_LostReason_MaxHold((): ()) -> redlease::LostReason { redlease::LostReason::MaxHold }
fn LostReason_Removed(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::Removed = it { Some(()) } else { None } }
fn new_LostReason_Removed((): ()) -> redlease::LostReason { redlease::LostReason::Removed }
fn LostReason_Stolen(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::Stolen = it { Some(()) } else { None } }
fn new_LostReason_Stolen((): ()) -> redlease::LostReason { redlease::LostReason::Stolen }
fn LostReason_Released(it: redlease::LostReason) -> Option<()> { if let redlease::LostReason::Released = it { Some(()) } else { None } }
fn new_LostReason_Released((): ()) -> redlease::LostReason { redlease::LostReason::Released }
fn LostReason_is() where redlease::LostReason: Clone + Copy + Debug + Display + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::LockGuard
async fn LockGuard_release(this: redlease::LockGuard) -> Result<redlease::Released, redlease::Error> { sent(redlease::LockGuard::release(this)).await }
async fn LockGuard_release_after(this: redlease::LockGuard, time: Duration) -> Result<redlease::Released, redlease::Error> { sent(redlease::LockGuard::release_after(this, time)).await }
fn LockGuard_key(this: &redlease::LockGuard) -> &str { redlease::LockGuard::key(this) }
fn LockGuard_keys(this: &redlease::LockGuard) -> impl ExactSizeIterator<Item = &str> { redlease::LockGuard::keys(this) }
fn LockGuard_value(this: &redlease::LockGuard) -> &str { redlease::LockGuard::value(this) }
fn LockGuard_is_lost(this: &redlease::LockGuard) -> bool { redlease::LockGuard::is_lost(this) }
fn LockGuard_ensure_held(this: &redlease::LockGuard) -> Result<(), redlease::Lost> { redlease::LockGuard::ensure_held(this) }
fn LockGuard_lost(this: &redlease::LockGuard) -> redlease::CancellationToken { redlease::LockGuard::lost(this) }
fn LockGuard_ended(this: &redlease::LockGuard) -> redlease::CancellationToken { redlease::LockGuard::ended(this) }
fn LockGuard_lost_reason(this: &redlease::LockGuard) -> Option<redlease::LostReason> { redlease::LockGuard::lost_reason(this) }
fn LockGuard_remaining(this: &redlease::LockGuard) -> Duration { redlease::LockGuard::remaining(this) }
fn LockGuard_fencing_token(this: &redlease::LockGuard) -> u64 { redlease::LockGuard::fencing_token(this) }
async fn LockGuard_renew(this: &redlease::LockGuard) -> Result<(), redlease::Error> { sent(redlease::LockGuard::renew(this)).await }
async fn LockGuard_extend(this: &redlease::LockGuard, time: Duration) -> Result<(), redlease::Error> { sent(redlease::LockGuard::extend(this, time)).await }
async fn LockGuard_downgrade(this: &redlease::LockGuard) -> Result<(), redlease::Error> { sent(redlease::LockGuard::downgrade(this)).await }
async fn LockGuard_run_until_lost<F>(this: &redlease::LockGuard, future: F) -> Result<<F as Future>::Output, redlease::Lost> where F: Future, F: Send { sent(redlease::LockGuard::run_until_lost(this, future)).await }
async fn LockGuard_unlock(this: redlease::LockGuard) -> Result<(), redlease::Error> { sent(redlease::LockGuard::unlock(this)).await }
async fn LockGuard_into_lease(this: redlease::LockGuard) -> Result<String, redlease::Error> { sent(redlease::LockGuard::into_lease(this)).await }
async fn LockGuard_unlock_after(this: redlease::LockGuard, time: Duration) -> Result<(), redlease::Error> { sent(redlease::LockGuard::unlock_after(this, time)).await }
async fn LockGuard_commit<T>(this: &redlease::LockGuard, pipeline: &redlease::redis::Pipeline) -> Result<T, redlease::Error> where T: redlease::redis::FromRedisValue, T: Send { sent(redlease::LockGuard::commit(this, pipeline)).await }
fn LockGuard_is() where redlease::LockGuard: Debug + From<redlease::LockGuard> + From<redlease::blocking::LockGuard> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::InMemory
fn InMemory_new() -> redlease::InMemory { redlease::InMemory::new() }
fn InMemory_fail_next(this: &redlease::InMemory, count: usize) { redlease::InMemory::fail_next(this, count) }
fn InMemory_hang_next(this: &redlease::InMemory, count: usize) { redlease::InMemory::hang_next(this, count) }
fn InMemory_set_available(this: &redlease::InMemory, is_available: bool) { redlease::InMemory::set_available(this, is_available) }
fn InMemory_remove(this: &redlease::InMemory, key: impl Into<String>) -> bool { redlease::InMemory::remove(this, key) }
fn InMemory_steal(this: &redlease::InMemory, key: impl Into<String>) -> bool { redlease::InMemory::steal(this, key) }
fn InMemory_locker(this: &redlease::InMemory) -> redlease::Locker { redlease::InMemory::locker(this) }
fn InMemory_is() where redlease::InMemory: Clone + Debug + Default + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Lock
fn Lock_give_up_after(this: redlease::Lock, limit: Duration) -> redlease::Lock { redlease::Lock::give_up_after(this, limit) }
fn Lock_campaign(this: &redlease::Lock) -> redlease::Campaign { redlease::Lock::campaign(this) }
fn Lock_watch(this: &redlease::Lock) -> redlease::Watch { redlease::Lock::watch(this) }
async fn Lock_lock(this: &redlease::Lock) -> Result<redlease::LockGuard, redlease::Error> { sent(redlease::Lock::lock(this)).await }
async fn Lock_try_lock(this: &redlease::Lock) -> Result<Option<redlease::LockGuard>, redlease::Error> { sent(redlease::Lock::try_lock(this)).await }
async fn Lock_try_lock_for(this: &redlease::Lock, limit: Duration) -> Result<Option<redlease::LockGuard>, redlease::Error> { sent(redlease::Lock::try_lock_for(this, limit)).await }
async fn Lock_run<T>(this: &redlease::Lock, routine: impl AsyncFnOnce(&redlease::LockGuard) -> T) -> Result<T, redlease::Error> { redlease::Lock::run(this, routine).await }
async fn Lock_holder(this: &redlease::Lock) -> Result<Option<redlease::Holder>, redlease::Error> { sent(redlease::Lock::holder(this)).await }
async fn Lock_holders(this: &redlease::Lock) -> Result<redlease::Holders, redlease::Error> { sent(redlease::Lock::holders(this)).await }
async fn Lock_force_release(this: &redlease::Lock) -> Result<bool, redlease::Error> { sent(redlease::Lock::force_release(this)).await }
async fn Lock_force_release_owner(this: &redlease::Lock, owner: &str) -> Result<bool, redlease::Error> { sent(redlease::Lock::force_release_owner(this, owner)).await }
fn Lock_key(this: &redlease::Lock) -> &str { redlease::Lock::key(this) }
fn Lock_keys(this: &redlease::Lock) -> impl ExactSizeIterator<Item = &str> { redlease::Lock::keys(this) }
fn Lock_ttl(this: redlease::Lock, ttl: Duration) -> redlease::Lock { redlease::Lock::ttl(this, ttl) }
fn Lock_renew_every(this: redlease::Lock, interval: Duration) -> redlease::Lock { redlease::Lock::renew_every(this, interval) }
fn Lock_max_hold(this: redlease::Lock, limit: Duration) -> redlease::Lock { redlease::Lock::max_hold(this, limit) }
fn Lock_auto_renew(this: redlease::Lock, renew: bool) -> redlease::Lock { redlease::Lock::auto_renew(this, renew) }
fn Lock_handover_for(this: redlease::Lock, window: Duration) -> redlease::Lock { redlease::Lock::handover_for(this, window) }
fn Lock_wait_limit(this: redlease::Lock, limit: Duration) -> redlease::Lock { redlease::Lock::wait_limit(this, limit) }
fn Lock_outage_limit(this: redlease::Lock, limit: Duration) -> redlease::Lock { redlease::Lock::outage_limit(this, limit) }
fn Lock_hold_at_least(this: redlease::Lock, time: Duration) -> redlease::Lock { redlease::Lock::hold_at_least(this, time) }
fn Lock_owner(this: redlease::Lock, label: impl Into<String>) -> redlease::Lock { redlease::Lock::owner(this, label) }
fn Lock_is() where redlease::Lock: Clone + Debug + From<redlease::Lock> + From<redlease::blocking::Lock> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Campaign
fn Campaign_is_leader(this: &redlease::Campaign) -> bool { redlease::Campaign::is_leader(this) }
async fn Campaign_elected(this: &redlease::Campaign) -> Result<redlease::Term, redlease::Error> { sent(redlease::Campaign::elected(this)).await }
fn Campaign_step_down(this: &redlease::Campaign) { redlease::Campaign::step_down(this) }
async fn Campaign_resign(this: redlease::Campaign) -> Result<(), redlease::Error> { sent(redlease::Campaign::resign(this)).await }
fn Campaign_is() where redlease::Campaign: Debug + From<redlease::Campaign> + From<redlease::blocking::Campaign> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Term
fn Term_fencing_token(this: &redlease::Term) -> u64 { redlease::Term::fencing_token(this) }
fn Term_ended(this: &redlease::Term) -> redlease::CancellationToken { redlease::Term::ended(this) }
fn Term_has_ended(this: &redlease::Term) -> bool { redlease::Term::has_ended(this) }
async fn Term_renew(this: &redlease::Term) -> Result<(), redlease::Error> { sent(redlease::Term::renew(this)).await }
async fn Term_commit<T>(this: &redlease::Term, pipeline: &redlease::redis::Pipeline) -> Result<T, redlease::Error> where T: redlease::redis::FromRedisValue, T: Send { sent(redlease::Term::commit(this, pipeline)).await }
fn Term_is() where redlease::Term: Clone + Debug + From<redlease::Term> + From<redlease::blocking::Term> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Watch
async fn Watch_changed(this: &mut redlease::Watch) -> Result<redlease::Holders, redlease::Error> { sent(redlease::Watch::changed(this)).await }
fn Watch_is() where redlease::Watch: Debug + From<redlease::Watch> + From<redlease::blocking::Watch> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Locker
fn Locker_lock(this: &redlease::Locker, key: impl Into<String>) -> redlease::Lock { redlease::Locker::lock(this, key) }
async fn Locker_connect(url: impl AsRef<str> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Locker::connect(url)).await }
async fn Locker_quorum(urls: impl IntoIterator<Item = impl AsRef<str>> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Locker::quorum(urls)).await }
async fn Locker_sentinel(urls: impl IntoIterator<Item = impl AsRef<str>> + Send, master: impl AsRef<str> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Locker::sentinel(urls, master)).await }
async fn Locker_cluster(urls: impl IntoIterator<Item = impl AsRef<str>> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Locker::cluster(urls)).await }
fn Locker_in_memory() -> redlease::Locker { redlease::Locker::in_memory() }
fn Locker_builder() -> redlease::Builder { redlease::Locker::builder() }
fn Locker_mutex(this: &redlease::Locker, key: impl Into<String>) -> redlease::Lock { redlease::Locker::mutex(this, key) }
fn Locker_reader(this: &redlease::Locker, key: impl Into<String>) -> redlease::Lock { redlease::Locker::reader(this, key) }
fn Locker_writer(this: &redlease::Locker, key: impl Into<String>) -> redlease::Lock { redlease::Locker::writer(this, key) }
fn Locker_permit(this: &redlease::Locker, key: impl Into<String>, limit: u64) -> redlease::Lock { redlease::Locker::permit(this, key, limit) }
fn Locker_permits(this: &redlease::Locker, key: impl Into<String>, count: u64, limit: u64) -> redlease::Lock { redlease::Locker::permits(this, key, count, limit) }
fn Locker_all(this: &redlease::Locker, keys: impl IntoIterator<Item = impl Into<String>>) -> redlease::Lock { redlease::Locker::all(this, keys) }
async fn Locker_adopt(this: &redlease::Locker, lease: impl AsRef<str> + Send) -> Result<redlease::LockGuard, redlease::Error> { sent(redlease::Locker::adopt(this, lease)).await }
async fn Locker_list(this: &redlease::Locker, prefix: &str) -> Result<Vec<redlease::LockInfo>, redlease::Error> { sent(redlease::Locker::list(this, prefix)).await }
async fn Locker_close(this: &redlease::Locker, timeout: Duration) -> Result<(), redlease::Error> { sent(redlease::Locker::close(this, timeout)).await }
fn Locker_is() where redlease::Locker: Clone + Debug + From<redlease::Locker> + From<redlease::blocking::Locker> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Builder
fn Builder_owner(this: redlease::Builder, label: impl Into<String>) -> redlease::Builder { redlease::Builder::owner(this, label) }
fn Builder_prefix(this: redlease::Builder, prefix: impl Into<String>) -> redlease::Builder { redlease::Builder::prefix(this, prefix) }
fn Builder_command_timeout(this: redlease::Builder, timeout: Duration) -> redlease::Builder { redlease::Builder::command_timeout(this, timeout) }
fn Builder_flush_timeout(this: redlease::Builder, timeout: Duration) -> redlease::Builder { redlease::Builder::flush_timeout(this, timeout) }
fn Builder_credentials<F, R, E>(this: redlease::Builder, provider: F) -> redlease::Builder where F: Fn() -> R + Send + Sync + 'static, R: Future<Output = Result<redlease::Credentials, E>> + Send + 'static, E: Into<Box<dyn Error + Send + Sync>> { redlease::Builder::credentials(this, provider) }
fn Builder_address_map(this: redlease::Builder, map: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static) -> redlease::Builder { redlease::Builder::address_map(this, map) }
fn Builder_wait_for_replicas(this: redlease::Builder, count: u32) -> redlease::Builder { redlease::Builder::wait_for_replicas(this, count) }
fn Builder_fencing_counter_ttl(this: redlease::Builder, ttl: Duration) -> redlease::Builder { redlease::Builder::fencing_counter_ttl(this, ttl) }
fn Builder_restart_grace(this: redlease::Builder, longest_ttl: Duration) -> redlease::Builder { redlease::Builder::restart_grace(this, longest_ttl) }
fn Builder_ttl(this: redlease::Builder, ttl: Duration) -> redlease::Builder { redlease::Builder::ttl(this, ttl) }
fn Builder_renew_every(this: redlease::Builder, interval: Duration) -> redlease::Builder { redlease::Builder::renew_every(this, interval) }
fn Builder_max_hold(this: redlease::Builder, limit: Duration) -> redlease::Builder { redlease::Builder::max_hold(this, limit) }
fn Builder_auto_renew(this: redlease::Builder, renew: bool) -> redlease::Builder { redlease::Builder::auto_renew(this, renew) }
fn Builder_handover_for(this: redlease::Builder, window: Duration) -> redlease::Builder { redlease::Builder::handover_for(this, window) }
fn Builder_outage_limit(this: redlease::Builder, limit: Duration) -> redlease::Builder { redlease::Builder::outage_limit(this, limit) }
fn Builder_wait_limit(this: redlease::Builder, limit: Duration) -> redlease::Builder { redlease::Builder::wait_limit(this, limit) }
fn Builder_hold_at_least(this: redlease::Builder, time: Duration) -> redlease::Builder { redlease::Builder::hold_at_least(this, time) }
fn Builder_root_certificates(this: redlease::Builder, pem: impl Into<Vec<u8>>) -> redlease::Builder { redlease::Builder::root_certificates(this, pem) }
fn Builder_client_certificate(this: redlease::Builder, certificate_pem: impl Into<Vec<u8>>, key_pem: impl Into<Vec<u8>>) -> redlease::Builder { redlease::Builder::client_certificate(this, certificate_pem, key_pem) }
fn Builder_certificate_name(this: redlease::Builder, name: impl Into<String>) -> redlease::Builder { redlease::Builder::certificate_name(this, name) }
fn Builder_client_certificate_from<F, R, E>(this: redlease::Builder, provider: F) -> redlease::Builder where F: Fn() -> R + Send + Sync + 'static, R: Future<Output = Result<(Vec<u8>, Vec<u8>), E>> + Send + 'static, E: Into<Box<dyn Error + Send + Sync>> { redlease::Builder::client_certificate_from(this, provider) }
fn Builder_connect_lazily(this: redlease::Builder, url: impl AsRef<str>) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::connect_lazily(this, url) }
fn Builder_connect_client_lazily(this: redlease::Builder, client: redlease::redis::Client) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::connect_client_lazily(this, client) }
fn Builder_quorum_lazily(this: redlease::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::quorum_lazily(this, urls) }
fn Builder_sentinel_lazily(this: redlease::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>, master: impl AsRef<str>) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::sentinel_lazily(this, urls, master) }
fn Builder_cluster_lazily(this: redlease::Builder, urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::cluster_lazily(this, urls) }
fn Builder_in_memory_on(this: redlease::Builder, store: &redlease::InMemory) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::in_memory_on(this, store) }
async fn Builder_connect(this: redlease::Builder, url: impl AsRef<str> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Builder::connect(this, url)).await }
async fn Builder_connect_client(this: redlease::Builder, client: redlease::redis::Client) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Builder::connect_client(this, client)).await }
async fn Builder_quorum(this: redlease::Builder, urls: impl IntoIterator<Item = impl AsRef<str>> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Builder::quorum(this, urls)).await }
async fn Builder_sentinel(this: redlease::Builder, urls: impl IntoIterator<Item = impl AsRef<str>> + Send, master: impl AsRef<str> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Builder::sentinel(this, urls, master)).await }
async fn Builder_cluster(this: redlease::Builder, urls: impl IntoIterator<Item = impl AsRef<str>> + Send) -> Result<redlease::Locker, redlease::Error> { sent(redlease::Builder::cluster(this, urls)).await }
fn Builder_in_memory(this: redlease::Builder) -> Result<redlease::Locker, redlease::Error> { redlease::Builder::in_memory(this) }
fn Builder_is() where redlease::Builder: Clone + Debug + Default + From<redlease::Builder> + From<redlease::blocking::Builder> + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Holder
fn Holder(it: redlease::Holder) -> Option<(Option<String>, Vec<u8>, Option<Duration>, redlease::Holds, Option<SystemTime>)> { if let redlease::Holder { owner, value, ttl, holds, since, .. } = it { Some((owner, value, ttl, holds, since)) } else { None } }
fn Holder_excerpt(this: &redlease::Holder) -> &str { redlease::Holder::excerpt(this) }
fn Holder_is() where redlease::Holder: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Holders
fn Holders(it: redlease::Holders) -> Option<(Vec<redlease::Holder>, u64, Vec<redlease::Waiter>)> { if let redlease::Holders { holders, waiting, waiters, .. } = it { Some((holders, waiting, waiters)) } else { None } }
fn Holders_is() where redlease::Holders: Clone + Debug + Default + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Holds
fn Holds_Mutex(it: redlease::Holds) -> Option<()> { if let redlease::Holds::Mutex = it { Some(()) } else { None } }
fn new_Holds_Mutex((): ()) -> redlease::Holds { redlease::Holds::Mutex }
fn Holds_Reader(it: redlease::Holds) -> Option<()> { if let redlease::Holds::Reader = it { Some(()) } else { None } }
fn new_Holds_Reader((): ()) -> redlease::Holds { redlease::Holds::Reader }
fn Holds_Writer(it: redlease::Holds) -> Option<()> { if let redlease::Holds::Writer = it { Some(()) } else { None } }
fn new_Holds_Writer((): ()) -> redlease::Holds { redlease::Holds::Writer }
fn Holds_Permits(it: redlease::Holds) -> Option<(u64,)> { if let redlease::Holds::Permits(_0) = it { Some((_0,)) } else { None } }
fn new_Holds_Permits((_0,): (u64,)) -> redlease::Holds { redlease::Holds::Permits(_0) }
fn Holds_is() where redlease::Holds: Clone + Copy + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::LockInfo
fn LockInfo(it: redlease::LockInfo) -> Option<(String, redlease::Holders)> { if let redlease::LockInfo { name, holders, .. } = it { Some((name, holders)) } else { None } }
fn LockInfo_is() where redlease::LockInfo: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}

// redlease::Waiter
fn Waiter(it: redlease::Waiter) -> Option<(Option<String>, Option<SystemTime>)> { if let redlease::Waiter { owner, since, .. } = it { Some((owner, since)) } else { None } }
fn Waiter_is() where redlease::Waiter: Clone + Debug + Eq + Hash + PartialEq + RefUnwindSafe + Send + Sync + Unpin + UnwindSafe {}
