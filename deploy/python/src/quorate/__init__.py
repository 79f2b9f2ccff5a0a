"""An etcd-compatible server for tests: in memory, on free ports, with time and faults under the test's control."""

from __future__ import annotations

import http.client
import json
import os
import subprocess
from collections.abc import Sequence
from importlib import metadata
from typing import Any, Self
from urllib.parse import urlsplit

__all__ = ["Server", "ServerError"]

# Longer than the server's own limit for a control, so that its error is reported.
_TIMEOUT_SECONDS = 120


class ServerError(Exception):
    """The server failed to start, or refused a control."""


class Server:
    """A running `quorate test-server`. It ends with `close`, at the end of a `with` block, or with this process."""

    def __init__(
        self,
        members: int = 1,
        *,
        tls: bool = False,
        mutual_tls: bool = False,
        root_password: str = "",
        port: int | None = None,
        flags: Sequence[str] = (),
    ) -> None:
        """Starts the members, and returns when they serve. `flags` are etcd's, such as `--max-txn-ops=1000`."""
        options = [f"--members={members}", f"--tls={tls}", f"--mutual-tls={mutual_tls}", f"--root-password={root_password}"]
        if port is not None:
            options.append(f"--port={port}")
        command = [_binary(), "test-server", *options, "--", *flags]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        line = self._process.stdout.readline() if self._process.stdout else b""
        if not line:
            self._process.communicate()
            raise ServerError(f"quorate test-server exited with {self._process.returncode}; standard error has the cause")
        ready = json.loads(line)
        self.endpoints: list[str] = ready["endpoints"]
        self.endpoint: str = self.endpoints[0]
        self.host: str = urlsplit(self.endpoint).hostname or ""
        self.port: int = urlsplit(self.endpoint).port or 0
        self.ca_file: str | None = ready.get("ca_file")
        self.cert_file: str | None = ready.get("cert_file")
        self.key_file: str | None = ready.get("key_file")
        self._control: str = urlsplit(ready["control"]).netloc

    def control(self, path: str, **fields: object) -> dict[str, Any]:
        """Calls a path of the control API, such as `control("/stop", member=1)`, and returns its answer."""
        connection = http.client.HTTPConnection(self._control, timeout=_TIMEOUT_SECONDS)
        try:
            connection.request("POST", path, json.dumps(fields))
            response = connection.getresponse()
            answer: dict[str, Any] = json.load(response)
        finally:
            connection.close()
        if response.status != http.client.OK:
            raise ServerError(f"{path}: {answer['error']}")
        return answer

    def advance(self, seconds: float, *, renew: bool = False) -> None:
        """Moves the clock of leases and tokens. With `renew`, the leases of open keep-alive streams are spared."""
        self.control("/advance", seconds=seconds, renew=renew)

    def expire(self, lease: int | str | None = None, *, key: str | None = None) -> None:
        """Ends one lease, given by its id or by one of its keys."""
        self.control("/expire", lease=lease, key=key)

    def reset(self) -> None:
        """Empties the store, starts all members, and removes the partition and the pending faults. Clients stay connected."""
        self.control("/reset")

    def checkpoint(self, name: str = "") -> None:
        """Saves the state."""
        self.control("/checkpoint", name=name)

    def restore(self, name: str = "") -> None:
        """Returns to a saved state."""
        self.control("/restore", name=name)

    def inject(
        self,
        *,
        method: str | None = None,
        prefix: str | None = None,
        count: int = 1,
        error: str | None = None,
        delay_seconds: float | None = None,
        lose_response: bool = False,
        member: int | None = None,
        end_streams: bool = False,
    ) -> None:
        """Adds a fault for the next `count` requests that match `method`, `prefix` and `member`, or ends the open streams."""
        effect = {"error": error, "delay_seconds": delay_seconds, "lose_response": lose_response, "end_streams": end_streams}
        self.control("/faults", method=method, prefix=prefix, count=count, member=member, **effect)

    def clear_faults(self) -> None:
        """Removes the pending faults."""
        self.control("/clear-faults")

    def compact(self) -> int:
        """Compacts the whole history, cancels all watches, and returns the revision."""
        return int(self.control("/compact")["revision"])

    def drop_connections(self) -> None:
        """Closes all client connections."""
        self.control("/drop-connections")

    def stop_member(self, member: int) -> None:
        """Stops a member as a crash would."""
        self.control("/stop", member=member)

    def start_member(self, member: int) -> None:
        """Starts a stopped member on its data."""
        self.control("/start", member=member)

    def move_leader(self, member: int | None = None) -> int:
        """Transfers the leadership, by default to any other member. Returns the new leader."""
        return int(self.control("/move-leader", member=member)["leader"])

    def lose_quorum(self) -> None:
        """Stops all members but the first running one."""
        self.control("/lose-quorum")

    def restore_quorum(self) -> None:
        """Starts all stopped members."""
        self.control("/restore-quorum")

    def partition(self, *members: int) -> None:
        """Cuts these members off from the others."""
        self.control("/partition", members=members)

    def heal(self) -> None:
        """Ends the partition."""
        self.control("/heal")

    def set_no_space(self, raised: bool = True) -> None:
        """Raises or clears the NOSPACE alarm."""
        self.control("/nospace", raised=raised)

    def status(self) -> dict[str, Any]:
        """Returns `leader`, which is `None` without a quorum, and `pending_faults`."""
        return self.control("/status")

    def close(self) -> None:
        """Stops the server. It has nothing to save."""
        if self._process.returncode is None:
            self._process.kill()
            self._process.communicate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _binary() -> str:
    """The binary that `QUORATE_BIN` names, or else the one in this package."""
    if configured := os.environ.get("QUORATE_BIN"):
        return configured
    for file in metadata.files("quorate-test-server") or []:
        if file.name == "quorate":
            return str(file.locate())
    raise ServerError("the package has no quorate binary; set QUORATE_BIN")
