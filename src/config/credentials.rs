//! `Credentials`, the user name and password for a connection.

use std::fmt;

/// The credentials used to authenticate with Redis.
///
/// Credentials consist of a password or token, and optionally a user name. Return them from the
/// function that you pass to [`Builder::credentials`](crate::Builder::credentials).
///
/// The `Debug` output does not include the password.
///
/// # Examples
///
/// ```
/// use redlease::Credentials;
///
/// let named_user = Credentials::new("a token").user("billing");
/// let default_user = Credentials::new("secret");
/// # drop((named_user, default_user));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) user: Option<String>,
    pub(crate) password: String,
}

impl Credentials {
    /// Creates credentials for the default user from a password or an access token.
    ///
    /// # Examples
    ///
    /// ```
    /// let credentials = redlease::Credentials::new("secret");
    /// assert!(!format!("{credentials:?}").contains("secret"));
    /// ```
    pub fn new(password: impl Into<String>) -> Self {
        Self {
            user: None,
            password: password.into(),
        }
    }

    /// Sets the user name.
    ///
    /// # Examples
    ///
    /// ```
    /// let credentials = redlease::Credentials::new("a token").user("billing");
    /// ```
    #[must_use]
    pub fn user(mut self, name: impl Into<String>) -> Self {
        self.user = Some(name.into());
        self
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}
