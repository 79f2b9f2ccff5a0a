"""Processes of quorate, with their data and logs in the working directory. Requests go through the JSON gateway."""

import itertools
import json
import subprocess
from base64 import b64encode
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from waiting import until

# The network namespace is the test's own, and these are below the ephemeral ports.
PORTS = itertools.count(10000)
# A link that live.py makes.
BINARY = "./quorate"
HTTP = build_opener(ProxyHandler({}))


def url(port):
    return f"http://127.0.0.1:{port}"


def request(port, path, body=None):
    with HTTP.open(url(port) + path, None if body is None else json.dumps(body).encode(), timeout=60) as response:
        return json.load(response)


def command(*arguments):
    return subprocess.run([BINARY, *arguments], env={}, check=True, capture_output=True, text=True).stdout.strip()


def encoded(text):
    return b64encode(text.encode()).decode()


class Node:
    """A standalone member or an embedded node."""

    def __init__(self, name):
        self.name = name
        self.directory = Path(name).absolute()
        self.client_port, self.peer_port, self.metrics_port = itertools.islice(PORTS, 3)
        self.instance = f"127.0.0.1:{self.metrics_port}"
        self.arguments, self.environment = [], {}
        # The flags that a start and a restore have in common.
        self.identity = []
        self.process = None

    def start(self):
        with open(f"{self.name}.log", "a") as log:
            self.process = subprocess.Popen([BINARY, *self.arguments], env=self.environment, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def call(self, method, **body):
        return request(self.client_port, f"/v3/{method}", body)

    def insist(self, method, **body):
        """Repeats a call until it succeeds, even if with an empty response."""
        return until(f"{method} on {self.name}", lambda: [self.call(method, **body)])[0]

    def put(self, key="key", size=100):
        return self.call("kv/put", key=encoded(key), value=encoded("v" * size))

    def write_and_read(self):
        self.put()
        self.call("kv/range", key=encoded("key"))

    def status(self):
        return self.insist("maintenance/status")

    def clear(self):
        """Deletes all keys and their history."""
        self.compact(self.insist("kv/deleterange", key=encoded("\0"), range_end=encoded("\0"))["header"]["revision"])

    def compact(self, revision):
        def attempt():
            # Only a repeated attempt can find the revision compacted, which is a bad request.
            try:
                self.call("kv/compaction", revision=revision)
            except HTTPError as error:
                return error.code == 400
            return True

        until(f"the compaction of {self.name}", attempt)


def members(cluster, count, *flags, route=lambda port: port):
    """Standalone members, not yet started. `route` maps a peer port to the port at which the others reach it."""
    nodes = [Node(f"{cluster}-{number}") for number in range(count)]
    peers = ",".join(f"{node.name}={url(route(node.peer_port))}" for node in nodes)
    for node in nodes:
        node.identity = [f"--name={node.name}", f"--data-dir={node.directory}", f"--initial-cluster={peers}"]
        node.arguments = [
            *node.identity,
            f"--listen-client-urls={url(node.client_port)}",
            f"--listen-peer-urls={url(node.peer_port)}",
            f"--listen-metrics-urls={url(node.metrics_port)}",
            *flags,
        ]
    return nodes


def embedded(cluster, count, **variables):
    """Embedded nodes, not yet started. The first three are in JOIN and become servers; the others become clients."""
    nodes = [Node(f"{cluster}-{number}") for number in range(count)]
    for node in nodes:
        node.arguments = ["embed"]
        node.environment = {
            "JOIN": ",".join(f"127.0.0.1:{listed.peer_port}" for listed in nodes[:3]),
            "ADVERTISE_IP": "127.0.0.1",
            "HOSTNAME": node.name,
            "KV_DATA_DIR": str(node.directory),
            "KV_CLIENT_PORT": str(node.client_port),
            "KV_PEER_PORT": str(node.peer_port),
            "KV_HEALTH_PORT": str(node.metrics_port),
            **variables,
        }
    return nodes
