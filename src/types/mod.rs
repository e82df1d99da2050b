//! Plain data types for a lock's key, kind, value, options and holders, plus shared timing
//! constants.

pub(crate) mod holder;
pub(crate) mod key;
pub(crate) mod kind;
pub(crate) mod options;
pub(crate) mod timing;
pub(crate) mod value;
