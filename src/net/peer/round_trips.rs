//! A short window of round-trip times.

use std::time::Duration;

/// The latest `N` round trips of a connection. Several are kept, so that one lost packet does not make a link look slow.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrips<const N: usize>([Duration; N]);

impl<const N: usize> Default for RoundTrips<N> {
    fn default() -> Self {
        RoundTrips([Duration::ZERO; N])
    }
}

impl<const N: usize> RoundTrips<N> {
    pub fn record(&mut self, round_trip: Duration) {
        self.0.rotate_right(1);
        self.0[0] = round_trip;
    }

    /// The shortest round trip in the window; zero until the window is full.
    pub fn shortest(&self) -> Duration {
        self.0.into_iter().min().unwrap_or_default()
    }
}
