//! The things that with_lock can be asked to do with a lock.

mod cover;
pub(crate) mod nested;
pub(crate) mod operator;
mod queries;
mod release;
pub(crate) mod run;
mod survey;
