//! A single address that leads to something other than one fixed server.

mod demoted_master;
mod moving_address;
mod sharding_proxies;
mod slots;
mod swap;
