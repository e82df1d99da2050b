//! The settings that depend on the deployment, which is why a URL can set them too.

use std::time::Duration;

use crate::config::duration;
use crate::config::url_parts::normalize;
use crate::error::Error;

/// Each setting is `None` if it has its default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Safety {
    pub(crate) replicas: Option<u32>,
    pub(crate) restart_grace: Option<Duration>,
    pub(crate) allows_eviction: Option<bool>,
}

#[derive(Clone, Copy)]
pub(super) enum Setting {
    WaitForReplicas,
    RestartGrace,
    AllowEviction,
}

impl Setting {
    /// Returns the setting that a URL option with this name is for.
    pub(super) fn named(name: &str) -> Option<Self> {
        match &*normalize(name) {
            "waitforreplicas" => Some(Self::WaitForReplicas),
            "restartgrace" => Some(Self::RestartGrace),
            "alloweviction" => Some(Self::AllowEviction),
            _ => None,
        }
    }
}

impl Safety {
    /// Returns `true` unless both `restart_grace` and `wait_for_replicas` are set.
    pub(crate) fn has_default_wait(&self) -> bool {
        self.restart_grace.is_none() || self.replicas.is_none()
    }

    /// Returns the `restart_grace`, unless it is unset or turned off.
    pub(crate) fn explicit_grace(&self) -> Option<Duration> {
        self.restart_grace.filter(|grace| !grace.is_zero())
    }

    /// Applies the options in the URL of one server. A malformed URL is reported when it is parsed.
    pub(crate) fn add_url(&mut self, url: &str) -> Result<(), Error> {
        let Some(url) = redis::parse_redis_url(url) else {
            return Ok(());
        };
        for (name, value) in url.query_pairs() {
            match Setting::named(&name) {
                Some(Setting::WaitForReplicas) => {
                    let count = value
                        .trim()
                        .parse()
                        .or(Err("expected a number of replicas"));
                    set("wait_for_replicas", &mut self.replicas, count)?;
                }
                Some(Setting::RestartGrace) => {
                    set(
                        "restart_grace",
                        &mut self.restart_grace,
                        duration::parse(&value),
                    )?;
                }
                Some(Setting::AllowEviction) => {
                    let allow = match &*value.trim().to_ascii_lowercase() {
                        "true" | "yes" | "on" | "1" => Ok(true),
                        "false" | "no" | "off" | "0" => Ok(false),
                        _ => Err("expected true or false"),
                    };
                    set("allow_eviction", &mut self.allows_eviction, allow)?;
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Errors never quote the value, because in a malformed URL it could be part of a password.
fn set<T: PartialEq>(
    name: &str,
    setting: &mut Option<T>,
    value: Result<T, &str>,
) -> Result<(), Error> {
    let problem = match value {
        Ok(value) if setting.as_ref().is_none_or(|earlier| *earlier == value) => {
            *setting = Some(value);
            return Ok(());
        }
        Ok(_) => "another url or a setting gives it a different value",
        Err(problem) => problem,
    };
    Err(Error::invalid(
        None,
        format!("the url's option {name} is not usable: {problem}"),
    ))
}
