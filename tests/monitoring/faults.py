"""Faults of networks, disks and processes. Each lasts as long as its `with` block."""

import os
import queue
import resource
import socket
import subprocess
import time
from contextlib import contextmanager, suppress

from nodes import PORTS
from waiting import repeating, spawn


class Network:
    """TCP proxies that can delay what they pass on."""

    def __init__(self):
        self.delay = 0

    def route(self, port):
        """Returns the port of a new proxy for `port`."""
        front = next(PORTS)
        spawn(self._accept, socket.create_server(("127.0.0.1", front)), port)
        return front

    @contextmanager
    def slow(self, seconds):
        self.delay = seconds
        yield
        self.delay = 0

    def _accept(self, listener, port):
        while True:
            spawn(self._connect, listener.accept()[0], port)

    def _connect(self, near, port):
        with suppress(OSError), near, socket.create_connection(("127.0.0.1", port)) as far:
            threads = []
            for source, sink in (near, far), (far, near):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                in_flight = queue.SimpleQueue()
                threads += [spawn(self._receive, source, in_flight), spawn(self._deliver, in_flight, sink)]
            for thread in threads:
                thread.join()

    def _receive(self, source, in_flight):
        with suppress(OSError):
            while data := source.recv(65536):
                in_flight.put((time.monotonic() + self.delay, data))
        in_flight.put(None)

    def _deliver(self, in_flight, sink):
        with suppress(OSError):
            for due, data in iter(in_flight.get, None):
                time.sleep(max(0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


@contextmanager
def killed(*nodes):
    for node in nodes:
        node.kill()
    yield
    for node in nodes:
        node.start()


@contextmanager
def slow_disk(node, seconds):
    """Has strace delay each write and sync of a node."""
    calls = "pwrite64,fdatasync"
    options = ["-f", "-qq", "-o", os.devnull, f"--trace={calls}", f"--inject={calls}:delay_enter={round(seconds * 1000)}ms"]
    with subprocess.Popen(["strace", *options, "-p", str(node.process.pid)]) as strace:
        try:
            yield
        finally:
            strace.terminate()


def mount_memory(directory, options="mode=700"):
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", directory], check=True)


@contextmanager
def full_disk(directory):
    """Fills the small file system that is mounted at `directory`, and takes all space that is freed on it."""
    assert directory.is_mount()
    path = directory / "filler"
    filler = open(path, "ab", buffering=0)

    def fill():
        while path.exists():
            filler.write(bytes(1 << 20))

    with filler, repeating(fill, 0.2):
        yield
        path.unlink()


@contextmanager
def few_descriptors(node):
    """Leaks connections to a node, and lowers its limit to a little more than it then uses."""
    pid = node.process.pid
    leaked = [socket.create_connection(("127.0.0.1", node.client_port)) for _ in range(200)]
    for connection in leaked:
        # An open watch keeps the connection from being closed as idle.
        body = b'{"create_request": {"key": "AA=="}}'
        connection.sendall(b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        connection.recv(1)
    soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    with repeating(lambda: resource.prlimit(pid, resource.RLIMIT_NOFILE, (len(os.listdir(f"/proc/{pid}/fd")) + 25, hard)), 1):
        yield
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))
    for connection in leaked:
        connection.close()


def changing_leader(nodes):
    ids = [node.status()["header"]["member_id"] for node in nodes]

    def move():
        leader = nodes[0].call("maintenance/status").get("leader")
        if leader in ids:
            at = ids.index(leader)
            nodes[at].call("maintenance/transfer-leadership", targetID=ids[at - 1])

    return repeating(move, 1)
