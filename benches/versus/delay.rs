//! Delayed links between members: a TCP proxy in front of each peer port, which holds all bytes back for half a round trip.
//!
//! The proxies use threads, whose sleep is more exact than tokio's timers. They share the cores with the servers, and acknowledge bytes at
//! once, so TCP's windows do not limit a transfer as they would on a real link.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::report::{Measured, count, section, three_digits, time};
use crate::rows::Metric;

/// The round trips at which the rows are measured, in milliseconds.
pub const ROUND_TRIPS_MS: [u64; 5] = [0, 2, 10, 50, 300];

/// The maximum size of a read, and the maximum number of reads buffered per direction. Beyond that, the sender has to wait.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_MAX: usize = 4096;

/// The proxies of one cluster. They stop accepting connections on drop.
pub struct Proxies {
    /// The ports of 127.0.0.1 at which the proxies listen.
    pub ports: Vec<u16>,
    delay_us: Arc<AtomicU64>,
}

impl Proxies {
    pub fn start(targets: &[u16]) -> io::Result<Proxies> {
        let mut proxies = Proxies { ports: Vec::new(), delay_us: Arc::default() };
        for &target in targets {
            let (listener, delay_us) = (TcpListener::bind("127.0.0.1:0")?, Arc::downgrade(&proxies.delay_us));
            proxies.ports.push(listener.local_addr()?.port());
            thread::spawn(move || {
                for caller in listener.incoming().flatten().take_while(|_| delay_us.strong_count() > 0) {
                    // The member may not be listening yet.
                    let _ = TcpStream::connect(("127.0.0.1", target)).and_then(|member| {
                        forward(caller.try_clone()?, member.try_clone()?, delay_us.clone())?;
                        forward(member, caller, delay_us.clone())
                    });
                }
            });
        }
        Ok(proxies)
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.delay_us.store((round_trip / 2).as_micros() as u64, Ordering::Relaxed);
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        self.delay_us = Arc::default();
        // A connection wakes each listener, which then sees that the shared delay was dropped, and exits.
        self.ports.iter().for_each(|port| drop(TcpStream::connect(("127.0.0.1", *port))));
    }
}

/// Copies one direction of a connection until either side closes.
fn forward(mut from: TcpStream, mut to: TcpStream, delay_us: Weak<AtomicU64>) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let (Ok(len @ 1..), Some(delay_us)) = (from.read(&mut buffer), delay_us.upgrade()) {
            if sender.send((Instant::now() + Duration::from_micros(delay_us.load(Ordering::Relaxed)), buffer[..len].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}

/// One row at one round trip.
pub struct Delayed {
    pub round_trip_ms: u64,
    pub measured: Measured,
}

pub fn markdown(rows: &[Delayed], [a, b]: &[String; 2]) -> String {
    let intro = "All bytes between the members pass a proxy, also at a round trip of 0. Medians over the rounds.";
    let header = format!("workload | round trip | p50, {a} | p50, {b} | operations/s, {a} | operations/s, {b} | ratio | errors");
    let rows = rows.iter().map(|Delayed { round_trip_ms, measured }| {
        let both = |metric, show: fn(f64) -> String| [0, 1].map(|side| measured.median(side, metric).map_or("?".into(), show)).join(" | ");
        let ratio = measured.findings().first().and_then(|finding| finding.ratio()).map_or("?".into(), |ratio| three_digits(ratio.median));
        let (title, latency, rate) = (measured.row.title, both(Metric::P50, time), both(Metric::Throughput, count));
        format!("{title} | {round_trip_ms} ms | {latency} | {rate} | {ratio} | {}", measured.errors())
    });
    section("Delayed links", intro, &header, rows)
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn proxy_delays_both_directions() {
        let (listener, round_trip) = (TcpListener::bind("127.0.0.1:0").unwrap(), Duration::from_millis(40));
        let proxies = Proxies::start(&[listener.local_addr().unwrap().port()]).unwrap();
        proxies.set_round_trip(round_trip);
        let (mut caller, began, mut byte) = (TcpStream::connect(("127.0.0.1", proxies.ports[0])).unwrap(), Instant::now(), [0]);
        caller.write_all(b"a").unwrap();
        let (mut member, _) = listener.accept().unwrap();
        member.read_exact(&mut byte).unwrap();
        member.write_all(&[byte[0] + 1]).unwrap();
        caller.read_exact(&mut byte).unwrap();
        assert!(byte == *b"b" && began.elapsed() >= round_trip);
    }
}
