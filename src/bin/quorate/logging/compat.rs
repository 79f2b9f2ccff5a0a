//! Keeps the log filters of 0.1.5 and earlier releases working. A module's path is the target of its events, so a filter that names a
//! module that has moved since would select nothing.

use tracing_subscriber::filter::Targets;

/// The former and the current target of each module whose events have moved.
const MOVED: [(&str, &str); 7] = [
    ("quorate::api::grpc::unary", "quorate::api::grpc::stats"),
    ("quorate::auth", "quorate::state::auth"),
    ("quorate::background", "quorate::member::background"),
    ("quorate::embed::exchange", "quorate::embed::peer_port"),
    ("quorate::peer", "quorate::net::peer"),
    ("quorate::server::recovery", "quorate::server::damaged_state"),
    ("quorate::tls", "quorate::net::tls"),
];

/// For each directive that names a former target, adds the same directive for the current target, unless the filter already has one.
pub fn with_moved_targets(filter: Targets) -> Targets {
    let mut moved = Vec::new();
    for (target, level) in &filter {
        let current = MOVED.iter().find_map(|(former, current)| Some(format!("{current}{}", target.strip_prefix(former)?)));
        if let Some(current) = current
            && filter.iter().all(|(named, _)| named != current)
        {
            moved.push((current, level));
        }
    }
    filter.with_targets(moved)
}
