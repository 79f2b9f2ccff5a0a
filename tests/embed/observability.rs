//! A node's observability: the status page, the other renderers of health, the remedies, and request spans.
//! Alerts and dashboards are tested by `tests/monitoring/run`.

mod remedies;
mod renderers;
mod spans;
mod status_page;

use std::time::Duration;

use harness::nodes::configs_with;
use harness::ports::{self, free_port, url};
use harness::raw::http_get;
use harness::{Fleet, Kind, TIMEOUT, retry};
use quorate::embed::EmbedConfig;
use serde_json::Value;

fn quorate() -> Kind {
    Kind::Quorate(harness::binary())
}

/// Nodes without TLS, of which the first `listed` are in `JOIN`.
fn fleet(count: usize, listed: usize) -> Fleet {
    let mut fleet = Fleet::on_loopback(harness::binary(), env!("CARGO_TARGET_TMPDIR"), count, listed);
    fleet.set_all("KV_BOOTSTRAP_DELAY", "0s");
    fleet
}

fn configs(dir: &tempfile::TempDir, count: usize) -> Vec<EmbedConfig> {
    configs_with(dir.path(), count, |config| {
        config.join.truncate(3);
        config.health_port = Some(free_port());
    })
}

fn page_of(config: &EmbedConfig) -> String {
    url(config.health_port.unwrap())
}

/// Returns the value of `key` from each item of a list.
fn column<'a>(list: &'a Value, key: &str) -> Vec<&'a str> {
    list.as_array().into_iter().flatten().filter_map(|item| item[key].as_str()).collect()
}

/// The status at a URL; null if there is no answer.
fn status_of(at: &str) -> Value {
    serde_json::from_str(&http_get(at, "/status.json").unwrap_or_default()).unwrap_or_default()
}

/// Waits for a status that has exactly these problems and satisfies `holds`.
async fn until_status(at: &str, problems: &[&str], holds: impl Fn(&Value) -> bool) -> Value {
    let read = async || {
        let status = status_of(at);
        if status.is_object() && column(&status["problems"], "id") == problems && holds(&status) { Ok(status) } else { Err(status) }
    };
    retry(TIMEOUT, Duration::from_millis(200), read).await.unwrap_or_else(|status| panic!("expected {problems:?}: {status:#}"))
}

/// The arguments of each command of `program` in the remedy of the worst problem, with these placeholders replaced.
fn commands(status: &Value, program: &str, placeholders: &[(&str, &str)]) -> Vec<Vec<String>> {
    commands_in(column(&status["problems"], "action")[0], program, placeholders)
}

/// As [`commands`], for any text.
fn commands_in(text: &str, program: &str, placeholders: &[(&str, &str)]) -> Vec<Vec<String>> {
    let replace = |word: &str| placeholders.iter().find(|(name, _)| *name == word).map_or(word, |(_, value)| *value).to_owned();
    let code = text.split('`').skip(1).step_by(2);
    code.filter_map(|code| Some(code.strip_prefix(program)?.split_whitespace().map(replace).collect())).collect()
}
