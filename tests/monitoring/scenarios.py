"""What happens to each cluster of the live test, and which alerts must follow."""

import itertools
import subprocess
from pathlib import Path

import faults
from nodes import command, embedded, encoded, members, url
from waiting import repeating, say, until

MIB = 1 << 20
# Seconds of samples after which every shortened rule could be pending.
WARM = 36
# Fewer heartbeats take less CPU, and a busy machine causes no elections.
RELAXED = ["--heartbeat-interval=500", "--election-timeout=2500"]

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def load(node):
    return repeating(node.write_and_read, 0.3)


@scenario
def standalone(cluster):
    network = faults.Network()
    a, b, c = cluster.start(members(cluster.name, 3, *RELAXED, route=network.route))
    with load(a):
        cluster.is_silent(WARM)
        cluster.fills("cluster")
        cluster.is_healthy()
    with faults.changing_leader([a, b, c]):
        cluster.fires("etcdHighNumberOfLeaderChanges")
    with network.slow(0.22):
        cluster.fires("etcdMemberCommunicationSlow", a)
    lost = int(c.status()["header"]["member_id"])
    with faults.killed(c):
        cluster.fires("etcdMembersDown", Remote=f"{lost:x}")
        cluster.is_without("etcdInsufficientMembers", "etcdNoLeader")
        with faults.killed(b):
            cluster.fires("etcdNoLeader", a)
            cluster.fires("etcdInsufficientMembers")
    cluster.is_silent()


@scenario
def platform(cluster):
    nodes = embedded(cluster.name, 5, KV_REPLACE_AFTER="30", **backups_into(Path("platform-backups")))
    cluster.start(nodes)
    with load(nodes[0]):
        cluster.is_silent(WARM)
        cluster.fills("cluster")
        cluster.fills("embedded")
        cluster.is_healthy()
    a, b, c, *clients = nodes
    # Most targets are down, but most servers are up.
    with faults.killed(*clients):
        c.kill()
        cluster.fires("quorateNodeDown", clients[0])
        cluster.fires("etcdMembersDown")
        cluster.fires("quorateReplacementBlocked")
        cluster.fires("quorateNotRedundant")
        cluster.is_without("etcdInsufficientMembers", "quorateNodeReadOnly")
        b.kill()
    # Most targets are up, but most servers are down.
    cluster.fires("quorateNodeReadOnly", a)
    cluster.fires("quorateNodeReadOnly", clients[0])
    cluster.fires("etcdInsufficientMembers")
    cluster.is_without("quorateClientWithoutServer")
    a.kill()
    cluster.fires("quorateClientWithoutServer", clients[0])
    cluster.is_without("etcdNoLeader")
    cluster.fires("etcdInsufficientMembers")


@scenario
def bootstrap(cluster):
    first, *others = embedded(cluster.name, 3)
    cluster.start([first])
    cluster.fires("quorateBootstrapStuck", first)
    cluster.start(others)
    cluster.is_silent()


@scenario
def obsolete_join(cluster):
    server, client = embedded(cluster.name, 2)
    server.environment["JOIN"] = client.environment["JOIN"] = f"127.0.0.1:{server.peer_port}"
    cluster.start([server, client])
    cluster.is_healthy()
    with faults.killed(client):
        # Nothing listens at this port.
        client.environment["JOIN"] = "127.0.0.1:9"
    cluster.fires("quorateNodeMisconfigured", client, id="join-unreachable")


@scenario
def stale_mirror(cluster):
    server, client = embedded(cluster.name, 2, KV_MIRROR="all")
    server.environment["JOIN"] = client.environment["JOIN"] = f"127.0.0.1:{server.peer_port}"
    cluster.start([server, client])
    cluster.is_healthy()
    server.kill()
    cluster.fires("quorateMirrorStale", client)


def backups_into(store):
    return {"KV_BACKUP_STORE": str(store.absolute()), "KV_BACKUP_SCHEDULE": "*/10 * * * * *", "KV_BACKUP_JITTER": "1s"}


@scenario
def backups(cluster):
    store = Path("small-store")
    store.mkdir()
    faults.mount_memory(store, "size=4m")
    [node] = cluster.start(embedded(cluster.name, 1, KV_BACKUP_KEEP="0", **backups_into(store)))
    until("a backup", lambda: list(store.glob("*.backup")))
    cluster.is_healthy()
    with faults.full_disk(store):
        cluster.fires("quorateBackupFailed", node)
        cluster.fires("quorateBackupTooOld")
    cluster.is_silent()


@scenario
def continuous_backups(cluster):
    store = Path("small-log-store")
    store.mkdir()
    faults.mount_memory(store, "size=4m")
    # The schedule keeps the shortened quorateBackupTooOld silent.
    [node] = cluster.start(embedded(cluster.name, 1, KV_BACKUP_CONTINUOUS="1s", **backups_into(store)))
    until("a base", lambda: list(store.glob("*.base")))
    cluster.is_healthy()
    with faults.full_disk(store), repeating(node.put, 0.5):
        cluster.fires("quorateBackupLags", node)
    cluster.is_silent()


@scenario
def slow_disk(cluster):
    [node] = cluster.start(members(cluster.name, 1))
    with load(node):
        cluster.is_healthy()
        with faults.slow_disk(node, 1.1):
            cluster.fires("etcdHighFsyncDurations", node)
            cluster.fires("etcdHighCommitDurations", node)
            cluster.fires("etcdGRPCRequestsSlow", node, grpc_method="Put")
    # Each put times out after 7 seconds.
    with faults.slow_disk(node, 600), repeating(node.put, 0.1, threads=150):
        cluster.fires("etcdHighNumberOfFailedProposals", node)
        cluster.fires("etcdHighNumberOfFailedGRPCRequests", node, grpc_method="Put")
    cluster.is_silent()


@scenario
def quota(cluster):
    [node] = cluster.start(members(cluster.name, 1, f"--quota-backend-bytes={2 * MIB}"))
    cluster.is_healthy(WARM)
    with repeating(lambda: node.put(size=50_000), 0.2):
        cluster.fires("etcdExcessiveDatabaseGrowth", node)
        cluster.fires("etcdDatabaseQuotaLowSpace", node)
        cluster.fires("quorateQuotaExceeded")
    node.clear()
    cluster.is_without("etcdDatabaseQuotaLowSpace", "quorateQuotaExceeded")


@scenario
def low_memory(cluster):
    [node] = cluster.start(members(cluster.name, 1, "--memory-limit=128Mi", "--memory-ceiling=128Mi"))
    cluster.is_healthy(WARM)
    numbers = itertools.count()
    with repeating(lambda: node.put(key=f"{next(numbers)}/" + "k" * 200_000), 0.02):
        cluster.fires("quorateMemoryLow", node)
    node.clear()
    cluster.is_without("quorateMemoryLow", "quorateQuotaExceeded")


@scenario
def stock_rules(cluster):
    """The conditions of etcd's own alerts on space, which kube-prometheus installs, mean for quorate what they mean for etcd."""
    quota_bytes, value_bytes = 300 * MIB, 1_000_000
    [node] = cluster.start(members(cluster.name, 1, f"--quota-backend-bytes={quota_bytes}"))
    names = "mvcc_db_total_size_in_bytes", "mvcc_db_total_size_in_use_in_bytes", "server_quota_backend_bytes"
    total, used, limit = (f'etcd_{name}{{cluster="{cluster.name}"}}' for name in names)
    low_space = f"{total} / {limit} > 0.95"
    fragmented = f"{used} / {total} < 0.5 and {used} > {100 * MIB}"

    def write(keys):
        return [node.insist("kv/put", key=encoded(str(key)), value=encoded("v" * value_bytes)) for key in keys][-1]

    write(range(120))
    for turn in range(10):
        node.compact(write(range(turn, 120, 4))["header"]["revision"])
    until("a sample of the live data", lambda: cluster.prometheus.promtool(f"{used} > {100 * MIB}"))
    for condition in low_space, fragmented:
        assert not cluster.prometheus.promtool(f"count_over_time(({condition})[1h:1s])"), condition
    say("etcd's stock rules have been quiet under churn")
    write(range(120, int(quota_bytes * 0.96 / value_bytes)))
    until("etcd's stock quota rule to fire", lambda: cluster.prometheus.promtool(low_space))
    say("etcd's stock quota rule fires near the quota")


@scenario
def full_disk(cluster):
    node, other = members(cluster.name, 2, *RELAXED, "--quota-backend-bytes=-1")
    node.directory.mkdir()
    faults.mount_memory(node.directory, "size=256m,mode=700")
    cluster.start([node, other])
    cluster.is_healthy()
    with faults.full_disk(node.directory), repeating(lambda: node.put(size=200_000), 0.2):
        cluster.fires("quorateDiskFull", node)
        cluster.fires("quorateMemberUnfit", cause="disk_full")
    cluster.is_silent()


@scenario
def fragmentation(cluster):
    [node] = cluster.start(members(cluster.name, 1, "--quota-backend-bytes=-1"))
    cluster.is_healthy()
    # Files take the names of the directories that the member would defragment into.
    obstacles = [node.directory / f"member/state/gen-{number:07}" for number in range(2, 10)]
    for obstacle in obstacles:
        obstacle.touch(exist_ok=False)
    # Only a rewrite frees the unused end of sled's file.
    with (node.directory / "member/state/gen-0000001/db").open("ab") as file:
        file.write(bytes(120 * MIB))
    cluster.fires("etcdDatabaseHighFragmentationRatio", node)
    own = f'{{cluster="{cluster.name}"}}'
    assert cluster.prometheus.promtool(f"etcd_mvcc_db_total_size_in_use_in_bytes{own} / etcd_mvcc_db_total_size_in_bytes{own} < 0.5")
    for obstacle in obstacles:
        obstacle.unlink(missing_ok=True)
    node.insist("maintenance/defragment")
    cluster.is_silent()


@scenario
def descriptors(cluster):
    [node] = cluster.start(members(cluster.name, 1))
    cluster.is_healthy()
    with faults.few_descriptors(node):
        cluster.fires("quorateFileDescriptorsLow", node)
    cluster.is_silent()


@scenario
def certificate(cluster):
    def issue(days):
        subprocess.run(f"openssl x509 -new -subj /CN=a -key tls.key -out tls.crt -days {days}".split(), check=True)

    subprocess.run("openssl genpkey -algorithm ed25519 -out tls.key".split(), check=True)
    issue(1)
    [node] = members(cluster.name, 1, "--cert-file=tls.crt", "--key-file=tls.key")
    node.arguments.append(f"--listen-client-urls={url(node.client_port)},https://127.0.0.1:0")
    cluster.start([node])
    cluster.is_healthy()
    issue(0)
    cluster.fires("quorateCertificateExpiring", node)
    issue(1)
    cluster.is_silent()


@scenario
def divergence(cluster):
    [origin] = cluster.start(members(f"{cluster.name}-origin", 1))
    until("a put", origin.put)
    backup = command("backup", "save", "divergence-backups", f"--endpoints={url(origin.client_port)}")
    cluster.stop()
    nodes = members(cluster.name, 3, *RELAXED, "--experimental-initial-corrupt-check=false", "--corrupt-check-time=3s")
    # One member is restored to another revision than the others, so it numbers the same writes differently.
    for node, bump in zip(nodes, (10, 10, 9)):
        command("restore", backup, *node.identity, f"--bump-revision={bump}")
    cluster.start(nodes)
    for key in "abcde":
        until("a put", lambda: nodes[0].put(key))
    # Hashes are compared only above the same compaction.
    nodes[0].compact(14)
    # Without more writes, the member with the lower revision would only seem to lag.
    with load(nodes[0]):
        cluster.fires("quorateMembersDiffer")


@scenario
def two_sides(cluster):
    """Each member has been a cluster of its own, and has taken a write, before they get one list."""
    nodes = members(cluster.name, 2, *RELAXED, "--initial-cluster-state=auto")
    for node in nodes:
        node.arguments.append(f"--initial-cluster={node.name}={url(node.peer_port)}")
    for node in cluster.start(nodes):
        until("a put", node.put)
    with faults.killed(*nodes):
        for node in nodes:
            node.arguments.pop()
    cluster.fires("quorateDiverged")
    for node in nodes:
        node.status()
    *_, listed = nodes[0].identity
    command("cluster", "recover", listed, f"--keep={nodes[0].name}", "--yes")
    cluster.is_without("quorateDiverged")
