//! The command `quorate embed`. It takes no arguments, only environment variables. This module lists them for the help; `embed::config`
//! parses them.

use clap::Command;

#[rustfmt::skip]
const VARIABLES: &[(&str, &str)] = &[
    ("JOIN", "The nodes that may bootstrap the cluster: host[:port],... The same on all nodes. A DNS name stands for all its addresses."),
    ("ADVERTISE_IP", "The IP address or DNS name of this node. Default: the local address of the route to the other nodes."),
    ("KV_LISTEN_IP", "The address to listen on. Default: ADVERTISE_IP, or 0.0.0.0 if that is a name."),
    ("HOSTNAME", "The name of this node. Default: the machine's name."),
    ("KV_SERVERS", "How many nodes are servers (voting members): 1, 3, 5 or auto. Default: auto, three if JOIN names three machines or more."),
    ("KV_ZONE", "This node's failure domain. Servers are spread over zones. Default: none."),
    ("KV_ELIGIBLE", "false: this node does not become a server. Default: true."),
    ("KV_LEADER_PRIORITY", "The healthy server with the highest priority leads. 0: lead only if no other can. Default: 1."),
    ("KV_BOOTSTRAP", "false: never start an empty cluster. Default: true."),
    ("KV_BOOTSTRAP_DELAY", "How long an empty node listens for an existing cluster before it bootstraps one. Default: 4s."),
    ("KV_CLIENT_PORT", "Default: 5706."),
    ("KV_PEER_PORT", "Default: 5707."),
    ("KV_DATA_DIR", "Default: /var/lib/quorate."),
    ("KV_WAL_DIR", "A directory on another disk for a server's log. Default: in KV_DATA_DIR."),
    ("KV_TOKEN, KV_TOKEN_FILE", "A secret that all nodes share, or its file. With 24 bytes or more it gives the nodes TLS."),
    ("KV_PREVIOUS_TOKEN, KV_PREVIOUS_TOKEN_FILE", "The token that other nodes still have during a rotation."),
    ("KV_TLS_MODE", "When to use TLS from KV_TOKEN. auto: unless KV_PLAINTEXT is set, or an existing cluster on loopback has none; required: always; prepare: accept it beside plain text, to migrate. Default: auto."),
    ("KV_CERT_LIFETIME", "The lifetime of the certificates that this node issues. Default: 168h."),
    ("KV_TLS_CA, KV_TLS_CERT, KV_TLS_KEY", "PEM files: the trusted CA, this node's certificate, its key. Read again when they change."),
    ("KV_PEER_TLS_CA, KV_PEER_TLS_CERT, KV_PEER_TLS_KEY", "Separate PEM files for the peer port. Default: the files of the client port."),
    ("KV_PLAINTEXT", "true: allow traffic in plain text. Required without certificates and token, except on loopback."),
    ("KV_START_TIMEOUT", "How long one attempt to start a server may wait for the others. Failed attempts are retried. Default: 1m."),
    ("KV_MIRROR", "Prefixes to keep readable on this node, or all. Also serves the etcd API at 127.0.0.1:KV_CLIENT_PORT. Default: none."),
    ("KV_MIRROR_MAX_BYTES", "Maximum size of the local copy of KV_MIRROR's keys. Default: 1073741824."),
    ("KV_QUOTA_BYTES", "Bytes of live data until writes are refused. Default: 2147483648."),
    ("KV_THREADS", "Threads that serve clients, at most 256. Default: 1."),
    ("KV_MEMORY_LIMIT", "Memory for this node's server and ports, such as 512Mi or 1.5G; at least 128Mi. A container needs 1.25 times as much. Default: none."),
    ("KV_MEMORY_CEILING", "Memory at which the node would be killed. Writes stop before keys and leases fill it. Default: the cgroup's limit."),
    ("KV_MAX_CONNECTIONS", "Connections on all ports of this node, at least 64. Default: derived from the limit of open files."),
    ("KV_HEALTH_PORT", "Serves /status, /health, /livez, /readyz, /metrics and /v1/health. Default: none."),
    ("KV_BACKUP_STORE", "A directory for backups, which the nodes may share, or a URL such as s3://bucket/prefix. Default: none."),
    ("KV_BACKUP_SCHEDULE", "When the leader makes backups: cron, in UTC, such as 0 */12 * * *."),
    ("KV_BACKUP_KEEP, KV_BACKUP_JITTER", "The number of backups to keep (0 keeps all), and the maximum random delay. Default: 5, 5s."),
    ("KV_BACKUP_CONTINUOUS", "The interval at which the leader ships its log to the store; 0: never. Default: 5s, unless KV_BACKUP_SCHEDULE is set."),
    ("KV_BACKUP_KEY_FILE", "A file from `quorate backup key`, with which backups are encrypted. Default: none."),
    ("KV_RESTORE", "auto: restore the latest state in KV_BACKUP_STORE when all disks are lost, instead of waiting. Default: never."),
    ("KV_PROMOTE_TIMEOUT", "How long a node that was promoted to server may make no progress before it is a client again. Default: 5m."),
    ("KV_REPLACE_AFTER", "How long a server may be silent or missing before a client is promoted: seconds, a time such as 5m, or never. Default: 3m."),
    ("KV_BACKEND", "embedded, or etcd with KV_ADDR=host[:port],... Default: embedded."),
    ("TLS_ETCD_CA, TLS_ETCD_CLIENT_CERT, TLS_ETCD_CLIENT_KEY", "PEM files for an etcd at https:// URLs."),
    ("ETCD_USERNAME, ETCD_PASSWORD", "Credentials for an external etcd."),
    ("ETCD_NAMESPACE", "A prefix for every key. Default: none."),
    ("KV_CONFIG_FILE", "A YAML file with the same settings, such as join: and kv-data-dir:."),
    ("LOG_LEVEL", "debug, info, warn or error. Default: info."),
    ("LOG_FORMAT", "json or console. Default: json."),
    ("KV_LOG_FILTER, LOG_FILTER", "Instead of LOG_LEVEL: levels by module, such as info,quorate::embed=debug."),
];

pub(super) fn command() -> Command {
    let variables: String = VARIABLES.iter().map(|(names, help)| format!("\n  {names}\n          {help}")).collect();
    Command::new("embed")
        .about("Run a node of a cluster in embedded mode. It is configured by environment variables.")
        .after_help(format!("Variables:{variables}"))
}
