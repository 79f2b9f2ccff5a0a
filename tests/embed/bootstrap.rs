//! Tests of the production bootstrap Paxos in `src/embed/bootstrap/paxos.rs`, under every interleaving of small cases (`founding/model.rs`;
//! `founding/life.rs` for the time after the bootstrap) and under many seeds of larger cases (`founding/sim.rs`).
//!
//! ```text
//! cargo test --test founding -- --nocapture                               # shows the counts
//! FOUNDING_SEEDS=10000 cargo test --test founding seeds -- --nocapture    # more seeds
//! FOUNDING_SEED=77 cargo test --test founding one_seed -- --nocapture     # one seed again, with its trace
//! FOUNDING_DEEP=1 cargo test --release --test founding model -- --nocapture --test-threads 1   # the larger cases of the model, too
//! ```

mod life;
mod model;
mod sim;
