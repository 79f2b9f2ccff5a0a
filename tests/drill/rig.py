"""The processes of the drill: an S3 server, and nodes on loopback addresses."""

import contextlib
import http.client
import json
import shutil
import signal
import subprocess
import time

TIMEOUT = 180
CLIENT_PORT = 5706
HEALTH_PORT = 5708


def until(expectation, attempt, pause=0.2, timeout=TIMEOUT):
    """Returns the first true result of `attempt`."""
    deadline = time.monotonic() + timeout
    while not (result := attempt()):
        assert time.monotonic() < deadline, f"timed out: {expectation}"
        time.sleep(pause)
    return result


def request(host, port, path, body=None, timeout=5, tls=None):
    """Returns the body of a successful response, or None."""
    if tls:
        connection = http.client.HTTPSConnection(host, port, timeout=timeout, context=tls)
    else:
        connection = http.client.HTTPConnection(host, port, timeout=timeout)
    with contextlib.closing(connection):
        try:
            connection.request("POST" if body else "GET", path, body, {"Accept": "application/json"})
            response = connection.getresponse()
            return response.read() if response.status == 200 else None
        except (OSError, http.client.HTTPException):
            return None


def run(command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False, **options)
    assert done.returncode == 0, f"{command} has failed: {done.stdout}{done.stderr}"
    return done.stdout


class Store:
    """SeaweedFS with one bucket. The drill reads it through the filer, independently of the S3 client under test."""

    HOST = "127.0.0.1"
    FILER_PORT = 8888
    ENDPOINT = f"http://{HOST}:8333"
    URL = "s3://drill/metadata"

    def __init__(self, home):
        self.variables = {
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy-secret",
            "AWS_ENDPOINT": self.ENDPOINT,
            "AWS_REGION": "us-east-1",
            "AWS_ALLOW_HTTP": "true",
        }
        home.mkdir()
        keys = {"accessKey": "dummy", "secretKey": "dummy-secret"}
        identity = {"name": "drill", "credentials": [keys], "actions": ["Admin"]}
        (home / "s3.json").write_text(json.dumps({"identities": [identity]}))

        command = [shutil.which("weed"), "server", f"-ip={self.HOST}", "-dir=.", "-master.telemetry=false"]
        command += ["-master.volumeSizeLimitMB=256", "-volume.max=32", "-s3", "-s3.config=s3.json"]
        with home.with_suffix(".log").open("w") as log:
            self.process = subprocess.Popen(command, cwd=home, env={"HOME": home}, stdout=log, stderr=log)
        until("the bucket is created", self.create_bucket, pause=1)

    def create_bucket(self):
        command = [shutil.which("curl"), "-sf", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "dummy:dummy-secret"]
        command += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-X", "PUT", f"{self.ENDPOINT}/drill"]
        return subprocess.run(command, env={}, capture_output=True, timeout=TIMEOUT, check=False).returncode == 0

    @contextlib.contextmanager
    def outage(self):
        """Makes all requests hang. Those that were sent meanwhile may still take effect afterwards."""
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def objects(self, directory="/buckets/drill/metadata"):
        """Yields the path and the content of each object."""
        listing = json.loads(request(self.HOST, self.FILER_PORT, f"{directory}/?limit=100000", timeout=TIMEOUT))
        assert not listing["ShouldDisplayLoadMore"]
        for entry in listing["Entries"] or []:
            path = entry["FullPath"]
            is_directory = entry["Mode"] >> 31
            if is_directory:
                yield from self.objects(path)
            else:
                yield path, request(self.HOST, self.FILER_PORT, path, timeout=TIMEOUT)


class Node:
    def __init__(self, binary, directory, address, variables):
        self.binary = binary
        self.directory = directory
        self.name = directory.name
        self.address = address
        self.log = directory.with_suffix(".log")
        self.log_start = 0
        self.process = None
        self.variables = variables | {
            "HOSTNAME": self.name,
            "ADVERTISE_IP": address,
            "KV_DATA_DIR": directory,
            "KV_HEALTH_PORT": str(HEALTH_PORT),
        }

    def start(self):
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen([self.binary, "embed"], env=self.variables, stdout=log, stderr=log)

    def kill(self):
        assert self.process.poll() is None, f"{self.name} has exited by itself"
        self.process.kill()
        self.process.wait()

    def wipe(self):
        self.kill()
        shutil.rmtree(self.directory)

    def command(self, *args):
        """Runs a command with the node's variables, and confirms if it asks."""
        return run([self.binary, *args], env=self.variables, input="yes\n")

    def check_refusal(self, reason, *args):
        """Checks that a command fails for this reason."""
        command = [self.binary, *args]
        done = subprocess.run(command, env=self.variables, input="yes\n", capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert done.returncode != 0 and reason in done.stderr, f"{args} was not refused with {reason!r}: {done.stdout}{done.stderr}"

    def has_logged(self, text):
        """Whether the node has logged the text since its last start."""
        with self.log.open("rb") as log:
            log.seek(self.log_start)
            return text.encode() in log.read()

    def get(self, path):
        return request(self.address, HEALTH_PORT, path)

    def health(self):
        return json.loads(self.get("/v1/health") or "{}")

    def has_diverged(self):
        return any(warning["id"] == "diverged" for warning in self.health().get("warnings", []))

    def is_waiting(self, reason):
        health = self.health()
        assert not health.get("cluster"), f"{self.name} has not waited"
        return reason in (health.get("bootstrap") or "")

    def metric(self, name):
        lines = (self.get("/metrics") or b"").decode().splitlines()
        return next((float(line.split()[1]) for line in lines if line.startswith(name + " ")), 0)

    def call(self, method, message, timeout=5):
        """Calls the KV service of the node's server. Returns None after a failure."""
        response = request(self.address, CLIENT_PORT, f"/v3/kv/{method}", json.dumps(message), timeout)
        return response and json.loads(response)
