//! What the source, the tests and the docs promise of each other.

mod claims;
mod fencing_sql;
mod layout;
mod pages;
mod pictures;
mod quick_alias;
