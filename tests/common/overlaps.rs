//! Counts the locks that get a second holder.

use futures_util::future::join_all;
use redlease::{Lock, LockGuard, Locker};
use testkit::DEADLINE;

use super::waiters::{each_kind, within};

/// One lock of each kind that conflicts with the same one of [`each_kind`].
pub fn rivals(locker: &Locker) -> [Lock; 5] {
    let mut rivals = each_kind(locker);
    rivals[1] = locker.writer("reader");
    rivals
}

pub async fn hold(locks: impl IntoIterator<Item = Lock>) -> Vec<LockGuard> {
    let lock = async |lock: Lock| lock.lock().await.unwrap();
    join_all(locks.into_iter().map(lock)).await
}

/// Acquires the rivals, and returns how many of the guards were still valid at that point.
pub async fn overlaps(guards: &[LockGuard], rivals: impl IntoIterator<Item = Lock>) -> usize {
    let overlap = async |(guard, rival): (&LockGuard, Lock)| {
        let _second = rival.outage_limit(2 * DEADLINE).lock().await.unwrap();
        !guard.is_lost()
    };
    let all = join_all(guards.iter().zip(rivals).map(overlap));
    let all = within(2 * DEADLINE, "the rivals get the locks", all).await;
    all.into_iter().filter(|is_overlap| *is_overlap).count()
}
