//! Every server here has just started, so its URL turns off the wait for such a server.

/// The query that all of the kit's URLs end in.
pub const NO_GRACE: &str = "?restart_grace=0";

/// Removes [`NO_GRACE`], for a test that is about restarts or that builds its own URL.
pub fn bare(url: impl AsRef<str>) -> String {
    url.as_ref().replace(NO_GRACE, "")
}
