"""The unit: what systemd says about it, and whether the binary keeps to it. No systemd runs here."""

import functools
import re
import socket

from common import BINARY, DEPLOY, Case, artefact, attempt, get, run

UNIT = DEPLOY / "systemd/quorate.service"


def setting(name):
    return re.findall(f"^{name}=(.*)", UNIT.read_text(), re.MULTILINE)


@functools.cache
def system_calls(name):
    if not name.startswith("@"):
        return {name}
    return set().union(*map(system_calls, re.findall(r"^ +([@\w-]+)$", run("systemd-analyze", "syscall-filter", name), re.MULTILINE)))


def allowed_calls():
    allowed = set()
    for line in setting("SystemCallFilter"):
        calls = set().union(*map(system_calls, line.lstrip("~").split()))
        allowed = allowed - calls if line.startswith("~") else allowed | calls
    return allowed


class Analysis(Case):
    def test_the_unit_is_valid(self):
        run("dpkg-deb", "--extract", artefact(".deb"), self.dir)
        unit = self.dir / "lib/systemd/system/quorate.service"
        unit.with_name("sysinit.target").write_text("[Unit]\n")
        verify = functools.partial(attempt, "systemd-analyze", "verify", "--man=no", f"--root={self.dir}", unit)
        done = verify()
        self.assertEqual((done.returncode, done.stdout + done.stderr), (0, ""))
        unit.write_text(unit.read_text().replace("ProtectHome", "ProtectHouse"))
        self.assertIn("ProtectHouse", verify().stderr)

    def test_the_exposure_is_below_three(self):
        report = run("systemd-analyze", "security", "--offline=true", UNIT)
        self.assertLess(float(re.search(r"exposure level for quorate.service: ([\d.]+)", report)[1]), 3)


class Restarts(Case):
    def exit_code(self, *args):
        return attempt(BINARY, *args, env={"ETCD_DATA_DIR": self.dir / "data"}).returncode

    def test_an_invalid_flag_causes_no_restart(self):
        self.assertEqual([str(self.exit_code("--heartbeat-interval=soon"))], setting("RestartPreventExitStatus"))

    def test_a_failure_that_may_pass_is_retried_without_a_limit(self):
        with socket.create_server(("127.0.0.1", 0)) as taken:
            self.assertEqual(self.exit_code(f"--listen-client-urls=http://127.0.0.1:{taken.getsockname()[1]}"), 1)
        self.assertEqual((setting("Restart"), setting("StartLimitIntervalSec")), (["on-failure"], ["0"]))


class Service(Case):
    def serve(self, *args, **env):
        self.manager = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
        self.manager.bind(str(self.dir / "notify"))
        self.messages = []
        env |= {"NOTIFY_SOCKET": self.manager.getsockname(), "WATCHDOG_USEC": "4000000"}
        # With -D the process that is started here is the binary itself.
        self.process = self.start("strace", "-D", "-f", "-o", self.dir / "trace", BINARY, *args, env=env)

    def receive(self):
        try:
            while True:
                self.messages += self.manager.recv(4096).decode().splitlines()
        except BlockingIOError:
            return self.messages

    def until(self, what, condition):
        # The socket's queue is short.
        super().until(what, lambda: (self.receive(), condition())[1])

    def told(self, message):
        self.messages.clear()
        self.until(f"systemd is told {message}", lambda: message in self.messages)

    def work_and_stop(self, port):
        self.told("READY=1")
        self.told("WATCHDOG=1")
        endpoint = f"--endpoints=127.0.0.1:{port}"
        self.write(endpoint)
        self.etcdctl(endpoint, "user", "add", "name:password", prints=["created", "already exists"])
        self.etcdctl(endpoint, "defrag", prints=["Finished"])
        self.etcdctl(endpoint, "snapshot", "save", self.dir / "snapshot", prints=["Snapshot saved"])
        self.until("there are metrics", lambda: "process_start_time_seconds" in get("127.0.0.1", port, "/metrics")[1])
        self.receive()
        self.stop(self.process)
        self.assertIn("STOPPING=1", self.receive())

        self.until("the trace is complete", lambda: "exit_group" in (self.dir / "trace").read_text())
        trace = (self.dir / "trace").read_text()
        calls = set(re.findall(r"^\d+ +(\w+)\(", trace, re.MULTILINE))
        self.assertIn("fdatasync", calls)
        self.assertNotIn("mount", allowed_calls())
        self.assertEqual(calls - allowed_calls(), set())
        self.assertLessEqual(set(re.findall(r" socket\((\w+)", trace)), set(setting("RestrictAddressFamilies")[0].split()))
        self.assertFalse("PROT_WRITE|PROT_EXEC" in trace or re.search("mprotect.*PROT_EXEC", trace), "MemoryDenyWriteExecute")
        self.assertLessEqual(set(re.findall(r'"/proc/(\d+)', trace)), {str(self.process.pid)}, "ProtectProc")
        self.assertFalse('"/proc/stat"' in trace and setting("ProcSubset") == ["pid"], "ProcSubset")
        written = re.findall(r'open(?:at)?\(.*?"(/[^"]*)", O_(?:RDWR|WRONLY)', trace)
        self.assertTrue(written)
        self.assertEqual([path for path in written if not path.startswith(f"{self.dir}/data")], [], "ProtectSystem")

    def test_a_member_keeps_to_the_unit(self):
        self.serve(ETCD_DATA_DIR=self.dir / "data")
        self.work_and_stop(2379)

    def test_an_embedded_node_keeps_to_the_unit(self):
        self.serve("embed", KV_DATA_DIR=self.dir / "data", JOIN="localhost", ADVERTISE_IP="127.0.0.1")
        self.work_and_stop(5706)

    def test_the_watchdog_needs_no_quorum(self):
        def has_no_quorum():
            return get("127.0.0.1", 2379, "/readyz")[0] == 503

        cluster = "--initial-cluster=default=http://localhost:2380,b=http://localhost:2382"
        self.serve(cluster, ETCD_DATA_DIR=self.dir / "data")
        self.until("it waits for the other member", has_no_quorum)
        self.assertNotIn("READY=1", self.receive())

        # systemd starts the watchdog when the service is ready.
        urls = ["--listen-client-urls=http://localhost:2381", "--listen-peer-urls=http://localhost:2382"]
        other = self.start(BINARY, "--name=b", cluster, *urls, env={"ETCD_DATA_DIR": self.dir / "other"})
        self.told("READY=1")
        self.kill(other)
        self.until("the quorum is lost", has_no_quorum)
        for _ in range(3):
            self.receive()
            self.told("WATCHDOG=1")
