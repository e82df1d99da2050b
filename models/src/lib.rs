//! redlease's protocols, searched exhaustively for a state that breaks a promise, by `cargo test -p
//! models`.

#![cfg(test)]

mod cleanup_model;
mod progress;
mod queue_model;
mod quorum_holding_model;
mod quorum_model;
mod quorum_queue_model;
mod quorum_release_model;
mod split_vote_model;
