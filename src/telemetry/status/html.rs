//! Renders a status as an HTML page: the *verdict* (a summary for people) first, then each problem with its remedy, then the details.
//!
//! # Invariants
//! - The page has no scripts and loads no external resources. No state is shown by colour alone.
//! - Names and errors come from other machines, so they all go through [`escape`].

use super::format::{bytes, number, past, percent, time};
use super::plot::plot;
use super::problems::{Problem, SPACE_WARNING_PERCENT, Severity};
use super::samples::{INTERVAL, SERIES};
use super::{NodeRole, ServerStatus, Status};

const STYLE: &str = include_str!("page.css");

impl Status {
    /// Renders the page. With `refreshes`, the page reloads itself at each sample interval. That is opt-in, because a refresh takes the
    /// focus away from keyboard users.
    pub fn to_html(&self, refreshes: bool) -> String {
        let problems = self.problems();
        // `state` is a CSS class: the severity of the worst problem, or "healthy". Both `state` and `verdict` are fixed texts, so they need
        // no escaping.
        let (state, verdict) = self.verdict(&problems);
        let writes = if self.access.refusal.is_some() { "Metadata has not been writable" } else { "Metadata has been writable" };
        let role = match self.role {
            NodeRole::Member | NodeRole::Server => "a server",
            NodeRole::Client => "a client",
            NodeRole::EtcdClient => "a client of an external etcd",
            NodeRole::Starting => "a node that is starting",
            NodeRole::Waiting => "a member that waits to start",
        };
        let seconds = INTERVAL.as_secs();
        let (refresh, links) = match refreshes {
            true => (format!(r#"<meta http-equiv="refresh" content="{seconds}">"#), r#"<a href="status">Stop refreshing</a>"#.into()),
            false => (String::new(), format!(r#"<a href="status">Refresh</a><a href="status?refresh">Refresh every {seconds} s</a>"#)),
        };
        let cluster = self.cluster_id().map(|id| format!("Cluster {id} · ")).unwrap_or_default();
        format!(
            r#"<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">{refresh}
<title>{verdict} · {name} · quorate</title><link rel="icon" href="data:,"><style>{STYLE}</style></head>
<body><header><p>quorate, as seen from <b>{name}</b>, {role}</p><nav>{links}<a href="status.json">JSON</a></nav></header>
<main><section class="verdict {state}"><h1>{verdict}</h1><p>{writes} since {since}.</p></section>
{problems}
<section><h2>Servers</h2>{servers}</section>
<div class="columns"><section><h2>Space</h2>{space}</section><section><h2>Backups</h2>{backups}</section></div>
<section><h2>Load and latency</h2>{plots}</section></main>
<footer><small>{cluster}quorate {version} · {at}</small></footer></body></html>
"#,
            name = escape(&self.name),
            since = past(self.access.since, self.at),
            problems = problems.iter().map(problem).collect::<String>(),
            servers = self.servers_html(),
            space = self.space_html(),
            backups = self.backups_html(),
            plots = self.plots_html(),
            version = env!("CARGO_PKG_VERSION"),
            at = time(self.at),
        )
    }

    fn servers_html(&self) -> String {
        if self.servers.is_empty() {
            return "<p>No servers are known yet.</p>".into();
        }
        let head = ["Name", "Role", "State"].map(|title| format!(r#"<th scope="col">{title}</th>"#)).concat();
        let rows: String = self.servers.iter().map(|server| self.server_html(server)).collect();
        let zones = self.zone_summary().map(|summary| format!("<p>{}</p>", escape(&summary))).unwrap_or_default();
        format!("<table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table>{zones}")
    }

    fn server_html(&self, server: &ServerStatus) -> String {
        let (severity, state) = self.state_of(server);
        let class = severity.map_or("healthy", Severity::name);
        let note = match server.answer.as_ref().map(|answer| answer.round_trip) {
            Ok(Some(took)) => format!("answers in {} ms", number(took.as_secs_f64() * 1000.0)),
            Ok(None) => "this node".into(),
            Err(why) => escape(why),
        };
        let name = escape(server.name());
        let address = escape(server.address());
        let role = self.role_of(server);
        let zone = self.zone_of(server).map(|zone| format!(" · zone {}", escape(zone))).unwrap_or_default();
        format!(
            r#"<tr><th scope="row">{name}<br><small>{address}{zone}</small></th><td class="role {role}">{role}</td>
<td><b class="state {class}">{state}</b><br><small>{note}</small></td></tr>"#
        )
    }

    fn space_html(&self) -> String {
        match self.space() {
            None => "<p>Unknown while no server answers.</p>".into(),
            Some((used, None)) => format!("<p><b>{}</b> in use; no quota is reported.</p>", bytes(used)),
            Some((used, Some(quota))) => format!(
                r#"<p><b>{share} %</b> of the quota: {} of {}</p>
<meter aria-label="Share of the quota" max="100" optimum="0" high="{SPACE_WARNING_PERCENT}" value="{share}"></meter>"#,
                bytes(used),
                bytes(quota),
                share = percent(used, quota)
            ),
        }
    }

    fn backups_html(&self) -> String {
        // With continuous backups, which ship the log to the backup store, show how far the writes are saved. `saved_revision` is 0 until a
        // restorable revision is known, and `unsaved_since` is set while some entry is not saved.
        if let Some(shipping) = self.backups.as_ref().and_then(|backups| backups.shipping.as_ref()) {
            return match (shipping.saved_revision, shipping.unsaved_since) {
                (0, _) => "<p>No write is saved yet.</p>".into(),
                (revision, None) => format!("<p>All writes are saved, up to revision {revision}.</p>"),
                (revision, Some(_)) => {
                    let age = shipping.unsaved_age().as_secs();
                    format!("<p>Writes are saved up to revision {revision}. The oldest unsaved one is {age} s old.</p>")
                }
            };
        }

        // Otherwise show the time of the newest backup. `None` means that backups are not enabled, and `Some(None)` that they are enabled
        // but none is known.
        match self.backups.as_ref().map(|backups| backups.newest) {
            None if matches!(self.role, NodeRole::Starting | NodeRole::Waiting) => "<p>Unknown until the node has started.</p>".into(),
            None if self.role == NodeRole::Member => {
                format!(
                    "<p>{}</p>",
                    with_code("This member makes no automatic backups: set `--backup-store`, or run `quorate backup save`.")
                )
            }
            None => "<p>Not configured: set <code>KV_BACKUP_STORE</code> and <code>KV_BACKUP_SCHEDULE</code>.</p>".into(),
            Some(None) => "<p>This node sees no backups. The leader makes them: check its page.</p>".into(),
            Some(Some(newest)) => format!("<p>The newest backup that this node sees was made at {}.</p>", past(newest, self.at)),
        }
    }

    fn plots_html(&self) -> String {
        match (0..SERIES.len()).filter_map(|series| plot(&self.samples, series)).collect::<String>() {
            plots if plots.is_empty() => format!("<p>No samples yet. One is taken every {} seconds.</p>", INTERVAL.as_secs()),
            plots => format!(r#"<div class="columns">{plots}</div>"#),
        }
    }
}

fn problem(problem: &Problem) -> String {
    let severity = problem.severity.name();
    let title = escape(&problem.title);
    let detail = with_code(&problem.detail);
    let action = with_code(&problem.action);
    format!(
        r#"<section class="problem {severity}"><h2><span class="state">{severity}:</span> {title}</h2>
<p>{detail}</p><p><b>What to do:</b> {action}</p></section>"#
    )
}

/// Escapes text, and marks the parts between backquotes as code.
fn with_code(text: &str) -> String {
    // A browser could break the line after a flag's dashes; the class `flag` prevents that.
    let word = |word: &str| if word.starts_with('-') { format!(r#"<span class="flag">{word}</span>"#) } else { word.into() };
    let code = |part: &str| format!("<code>{}</code>", part.split(' ').map(word).collect::<Vec<_>>().join(" "));
    // After the split at the backquotes, the parts at odd positions are those that were quoted.
    escape(text).split('`').enumerate().map(|(at, part)| if at % 2 == 1 { code(part) } else { part.into() }).collect()
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
