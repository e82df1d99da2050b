//! Parses and checks the command line, and generates its documentation.

pub(crate) mod arguments;
pub(crate) mod duration;
pub(crate) mod manual;
pub(crate) mod redirection;
pub(crate) mod stray_characters;
pub(crate) mod usage;
