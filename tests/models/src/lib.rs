//! Models of redlease's protocols, which are searched exhaustively for a state that violates a
//! guarantee. Run them with `cargo test -p models`.

#![cfg(test)]

mod cleanup_model;
mod progress;
mod queue_model;
mod quorum_holding_model;
mod quorum_model;
mod quorum_queue_model;
mod quorum_release_model;
mod split_vote_model;
