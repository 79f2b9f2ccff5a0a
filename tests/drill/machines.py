"""The guide's machines. Each has its own address, host name and /var/lib, and all share /mnt.

This changes the network and the mounts of the calling process, so `scenarios` gives each scenario new namespaces.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import textwrap
import time
from collections import namedtuple

from rig import TIMEOUT, run, until

Result = namedtuple("Result", "code output")

BEGAN = time.monotonic()


def note(text, output=""):
    """Adds to the scenario's transcript."""
    print(f"{time.monotonic() - BEGAN:5.1f} {text}\n{textwrap.indent(output, ' ' * 8)}".rstrip())


class Network:
    def __init__(self, binary, home, guide):
        self.home = home
        self.guide = guide
        # The sources of the guide's commands that were run, and the printed commands that were.
        self.sources = set()
        self.remedies = []

        (home / "bin").mkdir()
        (home / "bin/quorate").symlink_to(binary)
        self.path = f"{home}/bin:{os.environ['QUORATE_REFERENCE_DIR']}:{os.environ['PATH']}"
        self.store = home / guide.store.lstrip("/")
        self.store.mkdir(parents=True)
        run(["ip", "-batch", "-"], input="link add name lan up type bridge\naddress add 10.0.0.254/24 dev lan\n")


class Machine:
    def __init__(self, network, number, name):
        self.network = network
        self.number = number
        self.name = name
        self.address = f"10.0.0.{number}"
        self.home = network.home / name
        self.disk = self.home / "disk"
        self.log = self.home.with_suffix(".log")
        self.process = None
        self.started = None

        self.disk.mkdir(parents=True)
        platform = self.home / "platform"
        embed = network.guide.phrase("Three nodes within a memory limit", "quorate embed")
        platform.write_text(f"#!/bin/sh\nexec {embed}\n")
        platform.chmod(0o755)
        network.sources.add(embed.source)

        # This shell holds the namespaces, and serves as the machine's terminal.
        self.terminal = subprocess.Popen(
            ["unshare", "--net", "--mount", "--uts", "bash", "--norc"],
            cwd=self.home,
            env={"PATH": network.path},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        booted = self.enter(
            f"hostname {name} && mount --bind disk /var/lib && mount --bind ../mnt /mnt && ip link set lo up && "
            f"ip link add name eth0 type veth peer name port{number} netns {os.getpid()} && "
            f"ip address add {self.address}/24 dev eth0 && ip link set eth0 up"
        )
        assert booted.code == 0, booted.output
        run(["ip", "link", "set", f"port{number}", "up", "master", "lan"])

    def enter(self, line):
        """Runs a line in the terminal, where variables and jobs persist."""
        with tempfile.NamedTemporaryFile("r", dir=self.home) as output:
            print(f"{{ {line}\n}} >{output.name} 2>&1 </dev/null; echo $?", file=self.terminal.stdin, flush=True)
            return Result(int(self.terminal.stdout.readline()), output.read())

    def type(self, command):
        """Repeats a command in the terminal until it prints the guide's output. Returns the output."""

        def attempt():
            result = self.enter(command)
            self.record(command, result)
            return result.code == 0 and command.shows(result.output) and result

        return until(f"`{command}` works as shown", attempt, pause=1, timeout=60).output

    def spawn(self, command, variables, **streams):
        enter = ["nsenter", f"--target={self.terminal.pid}", "--net", "--mount", "--uts", "--wd"]
        variables = variables | {"PATH": self.network.path}
        return subprocess.Popen([*enter, "bash", "--norc", "-c", f"exec env {command}"], env=variables, text=True, **streams)

    def run(self, command, variables, timeout=TIMEOUT):
        """Runs a command, confirms if it asks, and ends it after the timeout."""
        process = self.spawn(command, variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        try:
            output, _ = process.communicate("yes\n", timeout)
        except subprocess.TimeoutExpired:
            process.terminate()
            output, _ = process.communicate(timeout=TIMEOUT)
        return Result(process.returncode, output)

    def record(self, command, result=None):
        if command.source:
            self.network.sources.add(command.source)
        failure = f"  [exit code {result.code}]" if result and result.code else ""
        note(f"{self.name}$ {command}{failure}", result.output[:4000] if result else "")

    def is_running(self):
        return self.process is not None and self.process.poll() is None

    def start(self, command, variables):
        self.record(command)
        self.started = time.monotonic()
        with self.log.open("a") as log:
            self.process = self.spawn(command, variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def has_data(self):
        return any(self.disk.glob("*/member")) or any(self.disk.glob("*/server/member"))

    def wipe(self):
        stop([self], signal.SIGKILL)
        note(f"{self.name}: the data directory is gone")
        for directory in self.disk.iterdir():
            shutil.move(directory, tempfile.mkdtemp(prefix="former-", dir=self.home))

    def set_reachable(self, others, is_reachable):
        for other in others:
            for near, far in (self, other), (other, self):
                assert near.enter(f"ip route {'del' if is_reachable else 'add'} blackhole {far.address}").code == 0


def stop(machines, how=signal.SIGTERM):
    running = [machine for machine in machines if machine.is_running()]
    for machine in running:
        note(f"{machine.name}: {how.name}")
        machine.process.send_signal(how)
    for machine in running:
        machine.process.wait(TIMEOUT)
