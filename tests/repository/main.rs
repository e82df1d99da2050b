//! Checks that the source, the tests and the documentation are consistent with each other.

mod claims;
mod fencing_sql;
mod layout;
mod pages;
mod pictures;
mod test_rules;
