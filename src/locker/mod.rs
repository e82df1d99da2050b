//! `Locker`: connects to Redis and makes locks.

pub(crate) mod builder;
mod start;

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use redis::Client;

use crate::acquire::adopt;
use crate::error::Error;
use crate::guard::LockGuard;
use crate::in_memory::InMemory;
use crate::lease::text::{LeaseText, damaged};
use crate::lock::{Acquisition, Lock};
use crate::locker::builder::Builder;
use crate::types::holder::LockInfo;
use crate::types::key::Key;
use crate::types::kind::Kind;
use crate::types::options::{Options, wait_of};
use crate::watchdog::{CoreHandle, Held};

/// Makes locks. One locker per process is enough; clones are cheap and share everything.
///
/// A locker has a *watchdog*: a background thread, `redlease`, which renews leases, watches their
/// deadlines and releases dropped guards. The watchdog has its own connection to Redis, and each tokio
/// runtime that acquires locks has another. While its connection cannot be opened or does not respond,
/// the watchdog uses one of the others.
///
/// # Forks and snapshots
///
/// A fork does not copy the watchdog's thread, so a locker works only in the process that made it. In the
/// child, every call fails, and an inherited guard is lost ([`Forked`](crate::LostReason::Forked)); dropping
/// it releases nothing. The parent keeps its locks. A daemon or a preforking server must make its locker
/// after the fork.
///
/// Copies of a virtual machine that start from one memory snapshot exclude each other like separate
/// processes. Take the snapshot while no lock is held or waited for: every copy would count it as its own.
///
/// # In a host that is not Rust
///
/// If redlease is in a library that a program in another language loads:
///
/// * `SIGPIPE` must be ignored, as it is in a Rust program. Otherwise a broken connection can end the process.
/// * If the host blocks signals in order to wait for them, it must do so before the locker is made. The
///   watchdog's thread inherits the signal mask, and would get them otherwise.
/// * The library must stay loaded. Nobody joins the watchdog's thread, so `dlclose` can crash the process, even
///   after [`close`](Self::close).
///
/// # Events and metrics
///
/// At level DEBUG, a call that waits for longer than 50 ms sends one more request, to ask who has the lock. At
/// level INFO, only the [events](crate::guide::observing) about long waits cost a request each.
///
/// The panics of a subscriber are caught. If a subscriber stalls, the call that reported the event stalls with
/// it, but renewals, the tokens of [`lost`](LockGuard::lost) and the release of dropped guards continue. Up to
/// 1,024 events of the watchdog are queued meanwhile, and the rest are dropped. If a recorder of metrics stalls
/// for long, counts from the watchdog are lost.
///
/// # Dropping
///
/// Dropping the last handle (a locker, [`Lock`] or guard) waits up to [`Builder::flush_timeout`] for
/// pending releases. So a guard that is dropped at the end of `main` leaves no key behind. If a handle
/// is left, as in a `static`, [the exit of the process waits](crate::guide::shutting_down) instead. A wait
/// in vain is reported as `release_unconfirmed`. Only [`close`](Self::close) releases a guard that is never dropped.
///
/// # Examples
///
/// ```no_run
/// # async fn example() -> Result<(), redlease::Error> {
/// let locker = redlease::Locker::connect("redis://127.0.0.1/").await?;
/// let guard = locker.mutex("lock:invoice:42").lock().await?;
/// # drop(guard);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Locker {
    pub(crate) handle: Arc<CoreHandle>,
}

impl Locker {
    /// Connects to the Redis server or the deployment of a URL, with the defaults of [`Builder`].
    ///
    /// The [URL](crate::guide::deployments#urls) is `redis://user:password@host:port/db`,
    /// `rediss://…` for [TLS](crate::guide::deployments#tls), or `unix:///path/to/socket`. RESP3 is
    /// tried first, unless the URL ends with `?protocol=resp2`. Redis 5 has no RESP3 and no users. Without
    /// RESP3, waiters and watches poll, and a stolen lock is noticed at the next renewal.
    ///
    /// With one of these URLs, the call behaves and fails like another method:
    ///
    /// | URL | method |
    /// |---|---|
    /// | `redis+sentinel://user:password@a,b,c/mymaster/db` | [`sentinel`](Self::sentinel); the credentials are the master's |
    /// | `redis+cluster://user:password@a,b` | [`cluster`](Self::cluster) |
    /// | `redis+quorum://user:password@a,b,c/db` | [`quorum`](Self::quorum) |
    ///
    /// The call opens two connections and waits for both: one for the current runtime, and one for
    /// the watchdog, which renews leases. [`Builder::connect_lazily`] waits for neither.
    ///
    /// If the server is slow, the call waits for 5 seconds, or for [`Builder::command_timeout`] if
    /// that is longer. A refused connection is an error at once.
    ///
    /// A connection is opened anew when it breaks or falls silent, and when its server has become a
    /// replica. TCP keep-alive is on (15 s). A proxy that hangs up at `PING` cannot be used. For passwords
    /// and tokens that change, see [`Builder::credentials`].
    ///
    /// `tracing` shows a warning about a server that may evict locks, and about a replica that accepts
    /// writes, if the user may run `INFO` and the server supports RESP3. The call also finds out whether the
    /// address is a [proxy with several servers](crate::guide::deployments#proxies).
    ///
    /// # A host name that moves
    ///
    /// If the name moves to another server, the locker follows when one of its connections breaks, and then
    /// replaces the others as well. With RESP2, or without permission to publish, each connection stays with its
    /// server until it breaks.
    ///
    /// A master that was replaced can stay up, so that no connection breaks. With [`Builder::wait_for_replicas`]
    /// or `min-replicas-to-write`, the locker notices that the replicas have left, and opens a new connection each
    /// second to see where the name leads. A locker that has neither setting, or only reads, stays until that
    /// server is made a replica. `holder`, `watch` and `list` accept the replies of a replica only while its link
    /// to the master is up. A replica notices a silent link after `repl-timeout`.
    ///
    /// **A failover by hand can give two holders**, unless you [pause the writes
    /// first](crate::guide::deployments#planned-maintenance). Lockers go on with the former master for one to two
    /// seconds, until its last replica has left it. Older leases survive. A lock that is acquired in that time is
    /// lost, and can have a second holder until the first one reaches the new master, at worst for a TTL. A lock
    /// that is released in that time stays taken for a TTL.
    ///
    /// # URLs of other clients
    ///
    /// The forms of fred and Lettuce work too: `redis-cluster://a?node=b`, `redis-sentinel://a,b/1#mymaster`,
    /// and the options `sentinelServiceName` and `sentinelMasterId`; in these, write a password alone as
    /// `:password@`. So does the option `addr` of go-redis, in the URL of a cluster or of sentinels. Celery's
    /// `sentinel://a;sentinel://b` does not name the master, and is [`Error::Invalid`].
    ///
    /// A user without a password logs in with an empty password.
    ///
    /// Other options are ignored with a warning. But an option is [`Error::Invalid`] if its name speaks of a
    /// server, a database, a user or TLS, and its value contradicts the URL, as in `?ssl=true` or
    /// `?defaultDatabase=2`. Of a URL, errors and logs show only hosts, ports and the name of the master.
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the URL is malformed, or needs TLS without a Cargo feature for it;
    /// [`Error::Unavailable`] if the server cannot be reached, or does not accept both connections;
    /// [`Error::Refused`] if it is not a Redis server, is a sentinel or one of several masters of a
    /// Redis Cluster, rejects the credentials, or denies the user a command that locks need, and also if
    /// a certificate is rejected or only one side uses TLS.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::connect("redis://billing:secret@redis.internal/1").await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect(url: impl AsRef<str>) -> Result<Self, Error> {
        Self::builder().connect(url).await
    }

    /// Connects to a quorum of independent Redis servers (Redlock), with the defaults of
    /// [`Builder`]: a lock is held while a majority of them has its key.
    ///
    /// Locks work as usual while any minority of the servers is crashed, frozen or cut off, and tokens
    /// grow whichever servers respond. If a server restarts empty, the keys of held locks are written to
    /// it again. Each step costs a request to every server, and takes as long as the fastest majority.
    /// Prefer one server if the work may stop when that fails, or if the lock only saves work.
    ///
    /// **Follow the [rules of the guide](crate::guide::deployments#quorum-redlock)** for listing and restarting
    /// the servers, or there can be two holders.
    ///
    /// # Changing the servers
    ///
    /// Add or remove **one** server in each rollout, so that each old majority shares a server with each new
    /// one. Begin the next rollout only when no process with the old list runs any more.
    ///
    /// | change | the lists, one rollout each |
    /// |---|---|
    /// | from three servers to five | `a b c`, `a b c d`, `a b c d e` |
    /// | replace `c` by `d` | `a b c`, `a b c d`, `a b d` |
    ///
    /// Start a server before the rollout that adds it, and stop it after the one that removes it. A new server
    /// has no fencing counters, so tokens keep their order only up to the error of the wall clocks.
    ///
    /// # Limits
    ///
    /// * Four servers tolerate no more failures than three, and a server under two names counts once.
    ///   `tracing` shows a warning in both cases.
    /// * A server under two names, and a replica, are detected only over RESP3; the former only with
    ///   permission for `INFO`.
    /// * A server that restarts without its data lacks the locks until their next renewal. If a second
    ///   server also lacks one, there can be two holders. [`Builder::restart_grace`] prevents that.
    ///   A failover to a replica can lose locks, too.
    /// * If only a minority of the servers denies a permission, there is a warning and no error.
    /// * Waiters queue at *one* server: the first by name of those that respond. When it fails, or
    ///   when processes name the servers differently, the order is lost, and a handover can take some
    ///   seconds longer. So give all processes the same URLs.
    /// * `try_lock`, and the first attempt at a key that was free a moment ago, do not queue: two of
    ///   them can each win some of the servers, and both fail. If one of these servers then stops
    ///   responding, `try_lock` returns after [`Builder::command_timeout`].
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for a malformed URL, fewer than three servers (for one, use
    /// [`connect`](Self::connect)), or the same server twice;
    /// [`Error::Unavailable`] if no majority accepts both connections (see
    /// [`connect`](Self::connect)); [`Error::Refused`] if so many servers refuse permanently, or
    /// are replicas, that no majority is left.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let servers = ["redis://redis-a/", "redis://redis-b/", "redis://redis-c/"];
    /// let locker = redlease::Locker::quorum(servers).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "redlock")]
    pub async fn quorum(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().quorum(urls).await
    }

    /// Connects to the master that Redis Sentinel names, with the defaults of [`Builder`], and
    /// follows it through failovers.
    ///
    /// `urls` are the URLs of the sentinels, usually of all of them; one that responds is enough. Each
    /// URL has the credentials of its sentinel, if there are any, and begins with `rediss://` if the
    /// sentinel uses TLS. The port defaults to 26379. `master` is the name that the sentinels give the
    /// master. If the master needs credentials, a database, TLS or RESP2, pass a URL with that name in
    /// place of the host: `rediss://user:password@mymaster/1?protocol=resp2`.
    ///
    /// Whenever a connection is opened, all sentinels are asked at once, and the reply with the
    /// highest epoch counts; a stale sentinel does not lead a locker back to an earlier master. A server is
    /// used only if it reports that it is a master.
    ///
    /// The watchdog listens for failovers at every sentinel. When one announces another master, the
    /// connections to the old one are closed at once, whatever state it is in; waiters continue at the
    /// new one, and each held lock is checked there. While no sentinel can be reached, the open
    /// connections stay in use, and no others are opened.
    ///
    /// Sentinels that were set up anew have low epochs. A running locker follows them only if more than
    /// half of its sentinels agree, and its present master is unreachable or no longer a master.
    ///
    /// # What a failover costs
    ///
    /// * A lock whose key reached the new master stays held, if the failover is as short as an [outage
    ///   that a holder survives](crate::guide::choosing#choosing-a-ttl). That depends on the [settings of the
    ///   sentinels](crate::guide::deployments#server-settings).
    /// * Redis replicates after it has replied. So a key that was set just before the old master
    ///   failed may be missing at the new one. Its guard is lost
    ///   ([`Removed`](crate::LostReason::Removed) or `Stolen`) as soon as the new master is known, and until
    ///   then there can be a second holder (P1). [Fencing tokens](crate::guide::fencing) keep
    ///   growing.
    /// * An old master that is cut off from its replicas and sentinels continues to grant locks to
    ///   clients that cannot reach the sentinels either, until the partition ends. With
    ///   `min-replicas-to-write 1` on all servers, it stops after `min-replicas-max-lag`.
    ///
    /// [`Builder::wait_for_replicas`] prevents a second holder in both cases, under the assumptions that
    /// it names.
    ///
    /// Sentinels announce a new master up to a second after its promotion, and what the former master writes
    /// meanwhile is lost. So from the moment that a sentinel begins a failover until the switch, for 2 s at
    /// most, a locker sends only renewals and questions about holders; its other requests wait, a commit or a
    /// release even beyond [`command_timeout`](Builder::command_timeout). That is a best effort, because the
    /// sentinel's message can be missed: before a failover by hand, [pause the
    /// writes](crate::guide::deployments#planned-maintenance). A call of `renew` or `extend` in that second can be
    /// undone by the failover, which only the watchdog's own renewals repair. If a lease runs out while its release
    /// waits, `unlock` reports a loss.
    ///
    /// # Missing permissions
    ///
    /// The locker works without these parts of the [ACL rules](crate::guide::data#permissions):
    ///
    /// | missing | effect |
    /// |---|---|
    /// | `role` on the master | `info` is used; without either, connecting fails |
    /// | `sentinel\|master` | the locker cannot tell which sentinel is up to date, and follows the majority |
    /// | `subscribe` or `&+switch-master` on a sentinel | all sentinels are asked once a second |
    /// | `&+promoted-slave` | a failover is noticed some 100 ms later |
    /// | `&+try-failover` | `SENTINEL FAILOVER` loses the new leases and the releases of its first second |
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// * [`Error::Invalid`] for a malformed URL, no sentinel, the same one twice, or an invalid
    ///   name of the master.
    /// * [`Error::Unavailable`] if no sentinel names a master, or the master cannot be reached.
    /// * [`Error::Refused`] if none of the sentinels knows the name or permits the request, and
    ///   for the reasons that [`connect`](Self::connect) lists.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let sentinels = ["redis://sentinel-a/", "redis://sentinel-b/", "redis://sentinel-c/"];
    /// let locker = redlease::Locker::sentinel(sentinels, "mymaster").await?;
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// # drop(guard);
    ///
    /// // The sentinels and the master each have credentials of their own.
    /// let sentinels = ["redis://:one@sentinel-a/", "redis://:one@sentinel-b/"];
    /// let master = "redis://locks:two@mymaster/";
    /// let locker = redlease::Locker::sentinel(sentinels, master).await?;
    /// # Ok(()) }
    /// ```
    pub async fn sentinel(
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Self, Error> {
        Self::builder().sentinel(urls, master).await
    }

    /// Connects to a Redis Cluster, with the defaults of [`Builder`]. Each key is on the server
    /// that has its slot.
    ///
    /// One URL is enough; more of them help if that server is down when the locker starts. The
    /// other servers are found through the first that responds. They are reached at the addresses
    /// that the cluster announces, with the user, password and TLS settings of the first URL.
    ///
    /// # Resharding
    ///
    /// When a slot moves from one server to another, its locks move with it and stay held. While it moves
    /// key by key (`CLUSTER SETSLOT`, `redis-cli --cluster reshard`), its locks cannot be acquired or
    /// released, because that needs several keys at once. Acquiring is retried for
    /// [`outage_limit`](crate::Lock::outage_limit), and a release continues in the background. Renewals
    /// continue. Newer servers can move whole slots at once, which causes no long delay.
    ///
    /// # Failover
    ///
    /// When a master fails, a replica takes its place, without the writes that had not reached it
    /// yet. So a failover can lose a lock, and another process may acquire it before the old holder
    /// is notified ([`LostReason::Removed`](crate::LostReason::Removed) or `Stolen`). Fencing tokens
    /// keep growing. A lock that was replicated survives if the election, which usually takes twice
    /// `cluster-node-timeout`, is as short as an [outage that a holder
    /// survives](crate::guide::choosing#choosing-a-ttl). A server that fails affects only its own
    /// locks; with `cluster-require-full-coverage no`, the others keep working.
    ///
    /// [`Builder::wait_for_replicas`] prevents the second holder, under the assumptions that it names.
    ///
    /// # Limits
    ///
    /// Only one server's settings (`maxmemory-policy`) are checked on connecting. A cluster has
    /// only database 0. Before version 7, a server sends a message about each handover to all
    /// servers of the cluster; later versions send it only to the server of the key and its
    /// replicas.
    ///
    /// Without permission for `SSUBSCRIBE` and `SPUBLISH`, the locker uses `SUBSCRIBE` and `PUBLISH`, which send
    /// each grant to all servers. Without permission for `ASKING`, a lock in a slot that is being moved waits
    /// until the move is over.
    ///
    /// With the "standard" hashing policy of Redis Software and Redis Cloud, a lock whose name or prefix
    /// contains braces is [`Error::Refused`].
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// Same as [`connect`](Self::connect); also [`Error::Invalid`] for a URL with a database or a
    /// unix socket, and [`Error::Refused`] for a server that is not part of a cluster. One usable
    /// server is enough; the others may be down.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::cluster(["redis://redis-a/", "redis://redis-b/"]).await?;
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// # drop(guard);
    /// # Ok(()) }
    /// ```
    pub async fn cluster(urls: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, Error> {
        Self::builder().cluster(urls).await
    }

    /// Makes a locker that keeps its locks in the memory of this process, for unit tests and examples.
    /// They behave like locks on Redis.
    ///
    /// Locks exclude each other within this locker and its clones only. To share locks between lockers,
    /// as two processes do, and to simulate outages, see [`InMemory`].
    ///
    /// # Panics
    ///
    /// If the watchdog's thread cannot be spawned.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let _guard = locker.mutex("a").lock().await?;
    /// assert!(locker.mutex("a").try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn in_memory() -> Self {
        InMemory::new().locker()
    }

    /// Returns a [builder](Builder), to change the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns a handle on the mutex of a key, a lock with one holder at a time. No I/O.
    ///
    /// The key in Redis is exactly this one, after [`Builder::prefix`]. It must not be empty.
    ///
    /// Choose a key that holds no data of your program: such a lock would be taken forever.
    /// Nor name it like a [companion key](crate::guide::data#keys) of another lock, such as
    /// `{lock:invoice:42}:fence`: acquiring either lock can then be [`Error::Refused`].
    ///
    /// If a name has a `}` but no hash tag, its companion keys begin with a number in braces. The key patterns
    /// of an [ACL rule](crate::guide::data#permissions) have to allow those, too.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let _guard = locker.mutex("lock:invoice:42").lock().await?; // released at the end of the scope
    /// # Ok(()) }
    /// ```
    pub fn mutex(&self, key: impl Into<String>) -> Lock {
        Lock::new(&self.handle, key.into(), Kind::Mutex)
    }

    /// Returns a handle on the read side of a read-write lock: any number of readers hold it at a
    /// time, or one [`writer`](Self::writer). No I/O.
    ///
    /// First come, first served: a writer waits for earlier readers, and later readers wait for the
    /// writer. So a task that holds a reader must not acquire another: if a writer arrived in
    /// between, the task would wait for itself. Over a quorum, acquiring is [`Error::Invalid`]. More
    /// in [`guide::primitives`](crate::guide::primitives).
    ///
    /// Each waiting reader sends its own heartbeats, of roughly 0.1 ms of server time each. Ten thousand
    /// can saturate a server, and a release that admits a thousand blocks Redis for tens of milliseconds.
    /// To avoid that, let many tasks share one reader's guard in an `Arc`, and replace the guard from time
    /// to time so that writers get their turn.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let one = locker.reader("lock:catalogue").lock().await?;
    /// let another = locker.reader("lock:catalogue").lock().await?;
    /// assert!(locker.writer("lock:catalogue").try_lock().await?.is_none());
    /// # drop((one, another));
    /// # Ok(()) }
    /// ```
    #[doc(alias = "rwlock")]
    pub fn reader(&self, key: impl Into<String>) -> Lock {
        Lock::new(&self.handle, key.into(), Kind::Reader)
    }

    /// Returns a handle on the write side of a read-write lock: one writer holds it at a time, and
    /// no [`reader`](Self::reader) beside it. No I/O.
    ///
    /// [`LockGuard::downgrade`](crate::LockGuard::downgrade) turns a writer into a reader without
    /// letting another writer in. There is no upgrade: two readers that wanted it would deadlock.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let _guard = locker.writer("lock:catalogue").lock().await?;
    /// assert!(locker.reader("lock:catalogue").try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    #[doc(alias = "rwlock")]
    pub fn writer(&self, key: impl Into<String>) -> Lock {
        Lock::new(&self.handle, key.into(), Kind::Writer)
    }

    /// Returns a handle on one permit of a semaphore: at most `limit` are held at a time. No I/O.
    ///
    /// The limit belongs to the handle: if handles on one key differ, each acquisition uses its own. A
    /// lower limit takes no permits away from their holders. First come, first served, however many
    /// permits are requested. The permits of a crashed holder are free after its own TTL. Over a
    /// quorum, acquiring is [`Error::Invalid`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let permit = locker.permit("lock:mail-service", 2);
    /// let one = permit.lock().await?;
    /// let another = permit.lock().await?;
    /// assert!(permit.try_lock().await?.is_none());
    /// # drop((one, another));
    /// # Ok(()) }
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permit(&self, key: impl Into<String>, limit: u64) -> Lock {
        self.permits(key, 1, limit)
    }

    /// Returns a handle on several permits of a semaphore, acquired together or not at all; see
    /// [`permit`](Self::permit). No I/O.
    ///
    /// `count` is from 1 to `limit`, and `limit` below 2^40; else acquiring is [`Error::Invalid`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let _guard = locker.permits("lock:reports", 6, 8).lock().await?;
    /// assert!(locker.permits("lock:reports", 3, 8).try_lock().await?.is_none()); // only two are free
    /// # Ok(()) }
    /// ```
    #[doc(alias = "semaphore")]
    pub fn permits(&self, key: impl Into<String>, count: u64, limit: u64) -> Lock {
        Lock::new(&self.handle, key.into(), Kind::Permits { count, limit })
    }

    /// Returns a handle on the [mutexes](Self::mutex) of several keys, which are held together or
    /// not at all. No I/O.
    ///
    /// The guard has one lease: its deadline is the earliest of all keys, and it is lost when any
    /// of them is. It has one [fencing token](crate::LockGuard::fencing_token), larger than all earlier
    /// tokens of any of the keys. The lock excludes every other lock on any of its keys: mutexes, those
    /// of other libraries, and other locks on several keys.
    ///
    /// The keys are acquired in the byte order of their names, whatever order you pass them in, so two
    /// locks on some of the same keys never deadlock. A key that is passed twice counts once. Without
    /// any key, acquiring returns [`Error::Invalid`](crate::Error::Invalid).
    ///
    /// # Waiting
    ///
    /// Each key has its own queue, first come, first served. While a call waits for one key, it holds
    /// those that sort before it, and nobody else can have them. If it loses one of them in that time, it
    /// releases all and starts again. A call that is neither polled nor dropped while it waits holds its
    /// keys for at most 1.5 seconds and a TTL.
    ///
    /// If [`try_lock`](Lock::try_lock) or a limited wait returns `None`, all keys are released. The keys
    /// are not handed over within the process; [`handover_for`](Lock::handover_for) has no effect.
    ///
    /// # Cost
    ///
    /// On one server, and for keys in one slot of a cluster, up to 64 free keys are acquired by one
    /// request, renewed together, and released by one. Over several slots, over a quorum, and behind a
    /// proxy with several servers, they are acquired one after another.
    ///
    /// When the limit of [`try_lock_for`](Lock::try_lock_for) is over, the remaining keys are requested
    /// 64 at a time, with 500 ms for each reply. So the call ends a few round trips after its limit, and
    /// one more for each 64 keys. Two such last attempts that share several keys, but not the first, can
    /// both return `None`.
    ///
    /// # Limits
    ///
    /// The order does not prevent a [deadlock](crate::guide::primitives#deadlocks) of a task that holds one lock
    /// and then acquires another, or one of its own keys again: pass all keys at once.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let both = locker.all(["lock:account:7", "lock:account:3"]);
    /// let guard = both.lock().await?;
    /// assert!(guard.keys().eq(["lock:account:3", "lock:account:7"]));
    /// assert!(locker.mutex("lock:account:7").try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    pub fn all(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> Lock {
        Lock::all(&self.handle, keys.into_iter().map(Into::into))
    }

    /// Takes over a lock with the string that [`into_lease`](LockGuard::into_lease) returned, on this
    /// machine or another.
    ///
    /// The lock is never free in between, and waiters keep their places. The guard has a new
    /// [fencing token](LockGuard::fencing_token), larger than that of the previous guard (a reader's may
    /// be the same). Only the first call for a lease succeeds, so a job that is delivered twice runs
    /// once.
    ///
    /// This locker must use the same Redis. The string contains the key, with the prefix of the locker
    /// that it comes from, and the TTL, which starts again. The lease is renewed every third of the TTL;
    /// all other options are the defaults of this locker.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call may have taken the lock over. Then it is released in the background; if not,
    /// the lease can still be adopted.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lease has ended or was already adopted. Its
    /// [reason](crate::Lost::reason) is [`Stolen`](crate::LostReason::Stolen) if somebody else has the
    /// mutex, perhaps by adopting the same lease, and [`Removed`](crate::LostReason::Removed) in all
    /// other cases: the lease was not adopted within its TTL, or was adopted and released.
    ///
    /// [`Error::Invalid`] for a string that `into_lease` did not return, or that a newer version of this
    /// crate wrote, and for a locker over a quorum. A string that was cut short is `Invalid`, too, and
    /// leaves the lease as it is. A cut in the string's last part, the owner label, is found by comparing with
    /// Redis, so such a string is `Lost` once the lease has ended.
    ///
    /// [`Error::Unavailable`] if Redis did not respond for [`outage_limit`](crate::Lock::outage_limit): as
    /// with a cancelled call, the lock may have been taken over. [`Error::Refused`] if Redis refuses
    /// permanently, [`Error::Closed`] if the locker is closed.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// use redlease::Error;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// # let job = locker.mutex("lock:invoice:42").lock().await?.into_lease().await?;
    /// // `job` came from a queue.
    /// match locker.adopt(&job).await {
    ///     Ok(guard) => println!("continuing with {}", guard.key()),
    ///     Err(Error::Lost(lost)) => println!("skipping this job: {lost}"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn adopt(&self, lease: impl AsRef<str>) -> Result<LockGuard, Error> {
        let lease = LeaseText::parse(lease.as_ref())?;
        let key = Arc::new(Key::new("", lease.key.clone()));
        let options = Options {
            ttl: lease.ttl,
            renew_every: None,
            ..self.handle.settings.options
        };
        let options = options.check(Some(key.name()), lease.kind)?;
        self.handle.check_process(Some(key.name()))?;
        let acquisition = Acquisition::begin(lease.kind);
        let lock = match adopt(&self.handle, &key, &lease.value, &options).await {
            Err(Error::Lost(_)) if self.was_cut_short(&key, &lease).await => Err(damaged()),
            outcome => outcome,
        };
        let adopted = lock.map(|lock| LockGuard::new(Held::One(lock), &self.handle));
        acquisition.end_adoption(&adopted);
        adopted
    }

    /// Returns the locks that are held and whose names begin with `prefix`, of any kind and any process,
    /// sorted by name. For operators.
    ///
    /// `prefix` is plain text, not a pattern, and follows [`Builder::prefix`]. A lock on [several
    /// keys](Self::all) has an entry for each key. Over a quorum, the list has what a majority has.
    ///
    /// The call scans all keys of each master, a thousand at a time, so Redis goes on serving others.
    /// [`command_timeout`](Builder::command_timeout) limits each step, not the whole. The list is no
    /// snapshot: a lock that has the same holder throughout the call is in it, and any other may or may not
    /// be. A key whose TTL somebody has removed is listed only while its fencing counter exists.
    ///
    /// Locks are recognized by their values, `<uuid>:<owner label>`. The locks of other libraries are left
    /// out, and so are keys that the ACL user may not read. Of the application's data, only the first 300
    /// bytes of a string and one member of a sorted set are read. That takes time, and counts as a use for
    /// Redis's eviction, so pass a prefix that only locks have. A key of the application that has both a
    /// TTL and a value of that very form cannot be told from a lock.
    ///
    /// # Cancel safety
    ///
    /// Cancelling the call has no effect.
    ///
    /// # Errors
    ///
    /// The list is never cut short:
    ///
    /// * [`Error::Unavailable`] if a master fails or is replaced during the call, or a slot of a cluster is
    ///   moving; over a quorum, if the servers that reply cannot decide who holds a lock. A cluster that
    ///   changes during the call is scanned again, twice at most.
    /// * [`Error::Refused`] if the user may not run `SCAN`, `TYPE`, `GETRANGE` or, in a cluster,
    ///   `CLUSTER NODES`; if the user may read a lock, but lacks the permissions to use it; behind a proxy that
    ///   spreads the keys over several servers; and if the locker's only server has become one of several
    ///   masters of a cluster. Without permission for `CLUSTER NODES`, that is noticed only if the server has
    ///   lost the first, the middle or the last slot.
    /// * [`Error::Closed`] after [`close`](Self::close), and [`Error::Invalid`] in a fork of the process.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// # let locker = redlease::Locker::in_memory();
    /// for lock in locker.list("lock:invoice:").await? {
    ///     for holder in &lock.holders.holders {
    ///         println!("{:?}: {:?} since {:?}", lock.name, holder.owner, holder.since);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list(&self, prefix: &str) -> Result<Vec<LockInfo>, Error> {
        self.handle.check_process(None)?;
        if self.handle.table.is_closed() {
            return Err(Error::Closed { key: None });
        }
        // Only the checks on connecting show that an address has just a part of the keys, and a lazy
        // locker may not have run them yet.
        self.clone().connected().await?;
        let settings = &self.handle.settings;
        let prefix = format!("{}{prefix}", settings.prefix);
        let listing = self
            .handle
            .backend
            .list(&prefix, settings.command_timeout)
            .await;
        let listing = listing.map_err(|fault| fault.into_error(None))?;
        let locks = listing.into_iter().filter_map(|(key, holders)| {
            let name = key.strip_prefix(&*settings.prefix)?.to_owned();
            // The prefix alone is the key of another locker's lock.
            (!name.is_empty()).then_some(LockInfo { name, holders })
        });
        Ok(locks.collect())
    }

    /// Fails all waiters, releases every guard, and waits for the releases, for at most `timeout`.
    ///
    /// Also waits for calls of other tasks that acquire a lock, release one or
    /// [give one away](crate::LockGuard::into_lease), for at most three times
    /// [`Builder::command_timeout`]. If an acquiring call is not polled in that time, or in half of
    /// `timeout`, whatever Redis has granted it is released. An `unlock` or `into_lease` that is not polled
    /// can leave its key to the TTL.
    ///
    /// Guards that still exist are lost with [`LostReason::Closed`](crate::LostReason::Closed); no
    /// lock can be acquired any more. Closing twice is harmless. Any `timeout` works:
    /// [`Duration::MAX`] waits until the last release is confirmed or its TTL is over.
    ///
    /// A failover of Sentinel holds releases back for up to 2 s, which is longer than the default
    /// [`Builder::flush_timeout`].
    ///
    /// With a quorum, the call waits for every server that hangs, or that failed while it had the key of a lock.
    /// So it can return [`Error::Unavailable`] although a majority has released all locks. While a locker lives,
    /// it sends a server that comes back the releases that the server missed: those of all keys that it had
    /// confirmed, and up to 4,096 others.
    ///
    /// # Cancel safety
    ///
    /// The locker is closed as soon as the call is polled; cancelling it ends only the wait.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if releases were not confirmed in time. Retries go on until the TTL.
    ///
    /// [`Error::Refused`] if Redis refuses the release of a key that has not expired yet, also that of a
    /// guard that was dropped earlier. Each call tries these releases again.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with time enabled.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::in_memory();
    /// let guard = locker.mutex("lock:invoice:42").lock().await?;
    /// locker.close(std::time::Duration::from_secs(5)).await?;
    /// assert!(guard.is_lost());
    /// # Ok(()) }
    /// ```
    pub async fn close(&self, timeout: Duration) -> Result<(), Error> {
        self.handle.check_process(None)?;
        self.handle.close();
        let released = self.handle.wait_until_released(wait_of(timeout)).await;
        released.map_err(|fault| fault.into_error(None))
    }

    /// Opens the locker's connections, and checks that the servers can keep locks.
    pub(crate) async fn connected(self) -> Result<Self, Error> {
        let timeout = self.handle.settings.time_to_connect();
        match self.handle.connect(timeout).await {
            Ok(()) => Ok(self),
            Err(fault) => Err(fault.into_error(None)),
        }
    }

    /// Whether `lease` is only the beginning of the text of a lease that still holds the lock. `false` if
    /// Redis does not reply.
    async fn was_cut_short(&self, key: &Arc<Key>, lease: &LeaseText) -> bool {
        let timeout = self.handle.settings.command_timeout;
        let all = self
            .handle
            .backend
            .holders(key, lease.kind, 1, timeout)
            .await;
        all.is_ok_and(|all| all.holders.iter().any(|one| lease.is_cut_from(&one.value)))
    }
}

impl Builder {
    /// Connects to the server or the deployment of a URL; see [`Locker::connect`].
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`Locker::connect`], and [`Error::Invalid`] for an invalid
    /// setting.
    pub async fn connect(self, url: impl AsRef<str>) -> Result<Locker, Error> {
        self.connect_lazily(url)?.connected().await
    }

    /// Connects to the server of a [`redis::Client`], for connection settings that a URL cannot
    /// express. This crate re-exports [`redis`](crate::redis) in the version that it uses.
    ///
    /// RESP3 is tried first, whatever protocol version the client asks for. For RESP2 alone,
    /// [`connect`](Self::connect) to a URL that ends with `?protocol=resp2`. `TCP_NODELAY` and keep-alive
    /// are switched on. A client with TLS needs a Cargo feature for TLS, or is [`Error::Invalid`].
    /// With the TLS settings of a client, TLS sessions are not resumed.
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`Locker::connect`], and [`Error::Invalid`] for an invalid
    /// setting.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let client = redlease::redis::Client::open("redis://127.0.0.1/")?;
    /// let locker = redlease::Locker::builder().connect_client(client).await?;
    /// # Ok(()) }
    /// ```
    pub async fn connect_client(self, client: Client) -> Result<Locker, Error> {
        self.connect_client_lazily(client)?.connected().await
    }

    /// Connects to a quorum of independent servers by their URLs; see [`Locker::quorum`].
    ///
    /// # Errors
    ///
    /// Errors and panics are those of [`Locker::quorum`], and [`Error::Invalid`] for an invalid
    /// setting.
    pub async fn quorum(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Locker, Error> {
        self.quorum_lazily(urls)?.connected().await
    }

    /// Connects to the master that Redis Sentinel names; see [`Locker::sentinel`].
    ///
    /// # Errors
    ///
    /// Same as [`Locker::sentinel`], and [`Error::Invalid`] for an invalid setting.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder()
    ///     .prefix("app:")
    ///     .sentinel(["redis://sentinel-a/", "redis://sentinel-b/"], "mymaster")
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub async fn sentinel(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
        master: impl AsRef<str>,
    ) -> Result<Locker, Error> {
        self.sentinel_lazily(urls, master)?.connected().await
    }

    /// Connects to a Redis Cluster by the URLs of some of its servers; see [`Locker::cluster`].
    ///
    /// # Errors
    ///
    /// Same as [`Locker::cluster`], and [`Error::Invalid`] for an invalid setting.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with I/O and time enabled.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), redlease::Error> {
    /// let locker = redlease::Locker::builder()
    ///     .prefix("app:")
    ///     .cluster(["redis://redis-a/", "redis://redis-b/"])
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub async fn cluster(
        self,
        urls: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Locker, Error> {
        self.cluster_lazily(urls)?.connected().await
    }

    /// Makes a locker without Redis, with its own store; see [`Locker::in_memory`].
    ///
    /// # Errors
    ///
    /// Same as [`in_memory_on`](Self::in_memory_on).
    ///
    /// # Examples
    ///
    /// ```
    /// let locker = redlease::Locker::builder().prefix("test:").in_memory()?;
    /// assert_eq!(locker.mutex("invoice:42").key(), "test:invoice:42");
    /// # Ok::<(), redlease::Error>(())
    /// ```
    pub fn in_memory(self) -> Result<Locker, Error> {
        self.in_memory_on(&InMemory::new())
    }
}

impl fmt::Debug for Locker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locker")
            .field("server", &self.handle.backend.server())
            .field("owner", &self.handle.settings.owner.label())
            .field("prefix", &self.handle.settings.prefix)
            .finish_non_exhaustive()
    }
}

// A panic in the user's code leaves our state consistent: we do not call that code in the middle of
// a change, except for wakers and `tracing` subscribers, whose panics are caught.
impl UnwindSafe for Locker {}
impl RefUnwindSafe for Locker {}

impl InMemory {
    /// Makes a locker on this store, with the defaults of [`Builder`]. For other settings, see
    /// [`Builder::in_memory_on`].
    ///
    /// Each locker acts like a separate process: it shares its locks with the other lockers of the store,
    /// and nothing else. For code without `async`, use `blocking::Locker::from(store.locker())`.
    ///
    /// # Panics
    ///
    /// If the watchdog's thread cannot be spawned.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), redlease::Error> {
    /// let store = redlease::InMemory::new();
    /// let _guard = store.locker().mutex("a").lock().await?;
    /// assert!(store.locker().mutex("a").try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn locker(&self) -> Locker {
        let locker = Locker::builder().in_memory_on(self);
        locker.unwrap_or_else(|error| panic!("{error}"))
    }
}
