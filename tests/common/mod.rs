//! Helpers shared by the tests.

#![allow(dead_code, unreachable_pub, reason = "each test program uses its part")]

pub mod child;
pub mod descriptors;
pub mod jobs;
pub mod load;
pub mod logs;
pub mod lua;
pub mod overlaps;
pub mod rules;
pub mod settings;
pub mod short_waits;
pub mod stores;
pub mod waiters;
pub mod watching;
