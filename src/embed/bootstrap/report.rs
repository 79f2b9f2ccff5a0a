//! Builds the message that says why a node has no cluster yet.

use super::paxos::{EntryStatus, PaxosNode};

/// Describes which of the listed nodes are missing, and why, for the log, the health page, and the error of a start that timed out.
/// Both slices have one element per entry of `JOIN`: `errors` has the last error at that address, and `greeted` says whether this node
/// sends requests to it.
pub(super) fn waiting_for(paxos: &PaxosNode, errors: &[Option<&str>], greeted: &[bool]) -> String {
    if let Some(conflict) = conflict(paxos) {
        return conflict;
    }
    if let Some(cluster) = paxos.read_only_cluster() {
        return format!(
            "cluster {cluster:032x} at the JOIN addresses is read-only because an older cluster exists; waiting for the older cluster"
        );
    }

    let list = paxos.list();
    let mut ready = 0;
    let mut missing = Vec::new();
    for (at, ((entry, status), error)) in list.entries.iter().zip(paxos.standings()).zip(errors).enumerate() {
        missing.push(match status {
            // A silent entry is not missing if no quorum needs it, or if this node does not ask it.
            EntryStatus::Silent if paxos.is_optional(at) || !greeted[at] => continue,
            EntryStatus::Own | EntryStatus::Ready(_) => {
                ready += 1;
                continue;
            }
            EntryStatus::Silent => match error {
                Some(why) => format!("{entry} is missing ({why})"),
                None => format!("{entry} is missing"),
            },
            EntryStatus::OtherList { name, listed, servers } => format!(
                "{entry} ({name}) has a different JOIN list \
                 (JoinSetMismatch: {listed} entries for {servers} servers there, {} for {} here)",
                list.entries.len(),
                list.servers
            ),
            EntryStatus::OtherServers { name, servers } => format!(
                "{entry} ({name}) has the same JOIN list and another KV_SERVERS (JoinSetMismatch: {servers} servers there, {} here)",
                list.servers
            ),
            EntryStatus::Member { cluster } => format!("{entry} belongs to cluster {cluster:032x}"),
            EntryStatus::Removed => format!("{entry} was removed from a cluster"),
            EntryStatus::Twice => format!("{entry} is the same node as another entry"),
        });
    }

    // The message starts with the count of ready nodes. Two cases below replace that start, and the others append to it.
    let mut text = format!("{ready} of {} nodes are ready to bootstrap a cluster", paxos.needed());
    // If `JOIN` resolves to many machines, only the nodes at the first entries ask all others. Any other node cannot tell which are
    // missing, so it refers to the first entry that has not failed.
    let greets_all = !greeted.contains(&false);
    if !greets_all {
        let proposer = list.entries.iter().zip(errors).find(|(_, error)| error.is_none()).map_or("", |(entry, _)| entry);
        text = format!("waiting for {proposer}, which reports all missing nodes, to bootstrap a cluster of {} nodes", paxos.needed());
    }

    let eligible = (0..list.entries.len()).filter(|at| paxos.is_eligible(*at)).count();
    if paxos.is_forbidden() {
        text = "no node of an existing cluster has answered, and this node may not bootstrap one (KV_BOOTSTRAP is false, or it has \
                left a cluster). If all other nodes are lost for good, stop it, and run `quorate restore STORE --latest --node --rejoin`"
            .into();
    } else if list.entries.len() < list.servers {
        text += &format!(", but JOIN resolves to only {} of them", list.entries.len());
    } else if eligible < list.servers {
        text += &format!(", but only {eligible} of the listed nodes may be servers (KV_ELIGIBLE), and {} are needed", list.servers);
    } else if paxos.is_listening() {
        text += ", once this node has listened for an existing cluster (KV_BOOTSTRAP_DELAY)";
    }

    if !missing.is_empty() {
        text = format!("{text}; {}", missing.join(", "));
    }
    let at = &paxos.me().peer_url;
    if paxos.is_twice() {
        text += "; two entries of JOIN lead to this node, so it does not propose a cluster";
    } else if greets_all && paxos.is_listed() == Some(false) {
        text += &format!("; this node itself, {at}, was not reached at any entry of JOIN: it can join a cluster, but not bootstrap one");
    }
    if is_stray(paxos, greeted) {
        text += ". If the cluster has moved, list its running machines in `JOIN`";
    }
    text
}

/// Whether this node has found neither itself nor a ready node at the entries of `JOIN`. Such a node must advise no restore: its cluster
/// may run elsewhere, and would never meet the restored one.
pub(super) fn is_stray(paxos: &PaxosNode, greeted: &[bool]) -> bool {
    let has_company = paxos.standings().into_iter().any(|status| matches!(status, EntryStatus::Ready(_)));
    !greeted.contains(&false) && paxos.is_listed() == Some(false) && !has_company
}

/// Returns the message for a *conflict*: nodes of several clusters have answered, so this node joins none. `None` if there is no conflict.
pub(super) fn conflict(paxos: &PaxosNode) -> Option<String> {
    let clusters = paxos.clusters();
    if clusters.len() < 2 {
        return None;
    }

    let entries = &paxos.list().entries;
    let at = |places: &[usize]| places.iter().filter_map(|at| entries.get(*at)).map(String::as_str).collect::<Vec<_>>().join(", ");
    let source = |places: &[usize]| if places.is_empty() { "by its announcement".into() } else { format!("at {}", at(places)) };
    let each: Vec<_> = clusters.iter().map(|(cluster, places)| format!("{cluster:032x} {}", source(places))).collect();
    Some(format!(
        "nodes of different clusters have answered at the entries of JOIN: {}. This node joins none of them: keep the entries of only \
         one cluster in JOIN, or have the other clusters' nodes join it by moving their directories away, and restart this node",
        each.join("; ")
    ))
}
