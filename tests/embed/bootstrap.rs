//! Tests of the production bootstrap Paxos in `src/embed/bootstrap/paxos.rs`, under every interleaving of small cases
//! (`bootstrap/model.rs`; `bootstrap/life.rs` for the time after the bootstrap) and under many seeds of larger cases (`bootstrap/sim.rs`).
//!
//! ```text
//! cargo full --test embed bootstrap:: -- --nocapture                               # prints statistics
//! BOOTSTRAP_SEEDS=10000 cargo full --test embed bootstrap::sim::seeds -- --nocapture    # more seeds
//! BOOTSTRAP_SEED=77 cargo full --test embed bootstrap::sim::one_seed -- --nocapture     # replays one seed, with its trace
//! BOOTSTRAP_DEEP=1 cargo full --release --test embed ::model_ -- --nocapture --test-threads 1   # includes the larger model cases
//! ```

mod life;
mod model;
mod sim;
