//! Adds the members' log lines to the trace of a run.

use std::io;
use std::sync::{Arc, Mutex};

use quorate::internals::sim::{Cluster, current_member};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;

use crate::load::lock;
use crate::scenario::Report;

/// The width of the time at the start of each line of a trace.
const TIME_WIDTH: usize = 10;

#[derive(Clone)]
struct Writer {
    cluster: Arc<Cluster>,
    lines: Arc<Mutex<Vec<String>>>,
}

impl io::Write for Writer {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(member) = current_member() {
            let millis = self.cluster.now().as_secs_f64() * 1e3;
            lock(&self.lines).push(format!("{millis:TIME_WIDTH$.3} log of member {member}: {}", String::from_utf8_lossy(line).trim()));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub async fn with_logs(cluster: Arc<Cluster>, scenario: impl Future<Output = Report>) -> Report {
    let lines = Arc::default();
    let writer = Writer { cluster, lines: Arc::clone(&lines) };
    let targets = Targets::new().with_default(Level::WARN).with_target("quorate", Level::INFO);
    let subscriber = tracing_subscriber::fmt().without_time().with_writer(move || writer.clone()).finish().with(targets);
    let _default = tracing::subscriber::set_default(subscriber);
    let mut report = scenario.await;
    report.lines.append(&mut lock(&lines));
    report.lines.sort_by(|a, b| a.get(..TIME_WIDTH).cmp(&b.get(..TIME_WIDTH)));
    report
}
