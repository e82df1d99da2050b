//! One file for each kind of call. It builds the script's arguments, and interprets the reply.

mod acquire;
mod commit;
mod holders;
mod list;
mod multi_key;
mod name_conflicts;
pub(crate) mod patient;
mod queue;
mod release;
mod renew;
mod replicas;
mod transfer;
mod watch;
mod weights;
