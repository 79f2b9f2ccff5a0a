"""A release `store` in a namespace of its own, and a writer that checks it."""

import base64
import itertools
import json
import os
import secrets
import shutil
import subprocess
import tempfile
import time
import unittest
from contextlib import contextmanager
from pathlib import Path

from gateway import encode

HERE = Path(__file__).resolve().parent
CHART = HERE.parents[1] / "deploy/helm/quorate"
IMAGE = os.environ.get("QUORATE_IMAGE", "quorate:test")
PREVIOUS_RELEASE = "6ec015ea"
PREVIOUS_IMAGE = os.environ.get("QUORATE_PREVIOUS_IMAGE", IMAGE)
ETCD_IMAGE = os.environ.get("QUORATE_ETCD_IMAGE", "bitnamilegacy/etcd:3.6.4-debian-12-r3")
PYTHON_IMAGE = os.environ.get("QUORATE_PYTHON_IMAGE", "python:3.13-slim")
TIMEOUT = 300
PAUSE_LIMIT = 5
MEMBERS = "--selector=app.kubernetes.io/component=etcd"


class CommandError(AssertionError):
    pass


def run(*words, stdin=""):
    done = subprocess.run(list(map(str, words)), input=stdin, text=True, capture_output=True, check=False)
    if done.returncode:
        raise CommandError(f"{words[0]} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def until(goal, is_reached):
    deadline = time.monotonic() + TIMEOUT
    while not (result := is_reached()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {goal}")
        time.sleep(2)
    return result


def image_values(image):
    repository, tag = image.rsplit(":", 1)
    return {"image": {"repository": repository, "tag": tag}}


def previous_chart(directory):
    """Unpacks the chart of an earlier release from Git's history."""
    run("git", "-C", HERE.parents[1], "archive", f"--output={directory}/chart.tar", PREVIOUS_RELEASE, "deploy/helm", "deploy/monitoring")
    run("tar", "-C", directory, "-xf", directory / "chart.tar")
    return directory / "deploy/helm/quorate"


class ReleaseTest(unittest.TestCase):
    name = "store-quorate"
    scheme = "http"
    user = ""

    def setUp(self):
        self.namespace = f"quorate-test-{secrets.token_hex(3)}"
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.values = {}
        self.kubectl("create", "namespace", self.namespace)
        self.addCleanup(self.kubectl, "delete", "namespace", self.namespace, "--wait=false")

    def run(self, result=None):
        self.result = result
        return super().run(result)

    def tearDown(self):
        """Prints the pods and their logs after a failure, because they are deleted with the namespace."""
        if any(test is self for test, _ in self.result.failures + self.result.errors):
            logs = "logs --selector=app.kubernetes.io/instance=store --prefix --tail=25 --ignore-errors"
            for command in "get pods,pvc --output=wide", logs:
                subprocess.run(["kubectl", "--namespace", self.namespace, *command.split()], check=False)

    def kubectl(self, *words, stdin=""):
        return run("kubectl", "--namespace", self.namespace, *words, stdin=stdin)

    def helm(self, *words, stdin=""):
        return run("helm", "--namespace", self.namespace, f"--timeout={TIMEOUT}s", *words, stdin=stdin)

    def get(self, *words):
        return json.loads(self.kubectl("get", "--output=json", *words))

    def create(self, kind, name, spec):
        self.kubectl(
            "create", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        )

    def deploy(self, *flags, chart=CHART, image=IMAGE, **changes):
        """Installs or upgrades the release, with the values of the earlier calls and these changes."""
        values = self.values | changes | image_values(image)
        self.helm("upgrade", "--install", "--wait", "store", chart, *flags, "--values=-", stdin=json.dumps(values))
        self.values = values

    def render(self, *flags, chart=CHART, **changes):
        """Like `deploy`, but only returns the manifests."""
        self.values |= changes | image_values(IMAGE)
        return self.helm("template", "store", chart, *flags, "--values=-", stdin=json.dumps(self.values))

    def apply(self, manifests, *flags):
        self.kubectl("apply", "--filename=-", *flags, stdin=manifests)

    def upgrade(self, settings, *flags, release="store"):
        """Changes values in the way of the manual. `deploy` does not see these changes."""
        return self.helm("upgrade", release, CHART, "--reuse-values", f"--set={settings}", *flags)

    def assert_healthy(self):
        self.assertIn("Healthy", self.helm("test", "store", "--logs"))

    def assert_problem(self, title):
        with self.assertRaises(CommandError):
            self.helm("test", "store", "--timeout=20s")
        until(f"the test reports: {title}", lambda: title in self.kubectl("logs", f"{self.name}-test"))

    def refuses(self, reason, **changes):
        with self.assertRaisesRegex(CommandError, reason):
            self.deploy(**changes)

    def pods(self):
        return self.get("pods", MEMBERS)["items"]

    def pod_ids(self):
        return {pod["metadata"]["uid"] for pod in self.pods()}

    def readiness(self):
        return [any(status["ready"] for status in pod["status"].get("containerStatuses", [])) for pod in self.pods()]

    def settle(self, size):
        """Waits for `size` ready pods, and checks that exactly those are the voters."""
        self.kubectl("rollout", "status", f"statefulset/{self.name}", f"--timeout={TIMEOUT}s")
        until(f"{size} pods are ready", lambda: self.readiness() == [True] * size)
        members = self.read("cluster/member/list", linearizable=True)["members"]
        self.assertCountEqual([member.get("name") for member in members], [f"{self.name}-{ordinal}" for ordinal in range(size)])
        self.assertEqual([member for member in members if member.get("isLearner")], [])

    def delete_pods(self, *selection):
        """Waits for the pods' UIDs to disappear. kubectl's own wait can hang if a new pod takes the name at once."""

        def uids(*words):
            return set(self.kubectl("get", "pods", *words, "--no-headers", "--output=custom-columns=:metadata.uid").split())

        deleted = uids(*selection)
        self.assertTrue(deleted, f"no pod matches {selection}")
        self.kubectl("delete", "pods", *selection, "--wait=false")
        until("the deleted pods are gone", lambda: deleted.isdisjoint(uids()))

    def wipe(self, *ordinals):
        """Deletes pods with their volumes."""
        self.kubectl("delete", "--wait=false", *(f"pvc/data-{self.name}-{ordinal}" for ordinal in ordinals))
        self.delete_pods(*(f"{self.name}-{ordinal}" for ordinal in ordinals))

    def certificate(self, name, *hosts):
        """Returns a directory with Bitnami's file names. The gateway refuses certificates that have a common name."""
        request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
        ca, ca_key, files = (self.directory / file for file in ("ca.crt", "ca.key", name))
        if not ca.exists():
            run(*request, "-subj", "/CN=ca", "-out", ca, "-keyout", ca_key)

        files.mkdir()
        shutil.copy(ca, files)
        request += ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=" + ",".join(f"DNS:{host}" for host in hosts)]
        run(*request, "-CA", ca, "-CAkey", ca_key, "-subj", f"/O={name}", "-out", files / "cert.pem", "-keyout", files / "key.pem")
        return files

    def root(self):
        return "root:" + base64.b64decode(self.get("secret", self.name)["data"]["etcd-root-password"]).decode()

    @property
    def url(self):
        return f"{self.scheme}://{self.name}:2379"

    def start_pod(self, name, *arguments, claim=None):
        mounts = [{"name": "client", "mountPath": "/client"}]
        container = {"name": name, "image": PYTHON_IMAGE, "command": ["python3", *arguments], "volumeMounts": mounts}
        volumes = [{"name": "client", "secret": {"secretName": "client"}}]
        if claim:
            mounts.append({"name": claim, "mountPath": f"/{claim}"})
            volumes.append({"name": claim, "persistentVolumeClaim": {"claimName": claim}})
        self.create(
            "Pod", name, {"containers": [container], "volumes": volumes, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
        )
        self.kubectl("wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={TIMEOUT}s")

    def start_client(self, *files, claim=None):
        self.kubectl("create", "secret", "generic", "client", *(f"--from-file={file}" for file in [HERE / "gateway.py", *files]))
        self.start_pod("client", "-c", "import signal; signal.pause()", claim=claim)

    def attempt(self, path, body, user=None, url=None):
        request = ["call", url or self.url, self.user if user is None else user, path, body]
        return json.loads(self.kubectl("exec", "client", "--", "python3", "/client/gateway.py", json.dumps(request)))

    def call(self, path, **body):
        answer = self.attempt(path, body)
        self.assertNotIn("error", answer)
        return answer

    def read(self, path, url=None, **body):
        """Retries, because the Service and DNS follow the pods with a delay."""
        deadline = time.monotonic() + 60
        while "error" in (answer := self.attempt(path, body, url=url)) and time.monotonic() < deadline:
            time.sleep(2)
        self.assertNotIn("error", answer)
        return answer

    def put(self, key, value):
        return self.call("kv/put", key=encode(key), value=encode(value))

    def contents(self, **options):
        """The store's revision, and all keys with their values and revisions."""
        answer = self.read("kv/range", key=encode("\0"), range_end=encode("\0"), **options)
        return int(answer["header"]["revision"]), answer.get("kvs", [])

    def assert_needs_login(self):
        self.assertIn("user name is empty", self.attempt("kv/range", {"key": encode("key")}, user="").get("error", ""))


class Writer:
    def __init__(self, test):
        self.test = test
        self.long_pauses = {}
        test.start_pod("writer", "/client/gateway.py", json.dumps(["write", test.url, test.user]))
        until("the writer has begun", lambda: self.events("key"))

    def events(self, field):
        # The last line may be incomplete.
        lines = self.test.kubectl("logs", "writer").split("\n")[:-1]
        return [event for event in map(json.loads, lines) if field in event]

    @contextmanager
    def step(self, name, size, may_pause=False):
        """Measures the longest pause from the last write before the step to the first one after it has settled."""
        start = len(self.events("key")) - 1
        yield
        self.test.settle(size)
        end = len(self.events("key"))
        until("writes continue", lambda: len(self.events("key")) > end)

        times = [event["time"] for event in self.events("key")[start:]]
        pause = max(later - earlier for earlier, later in itertools.pairwise(times))
        print(f"\n  {name}: {times[-1] - times[0]:.0f} s, {len(times)} writes, longest pause {pause:.1f} s", end=" ", flush=True)
        if pause >= PAUSE_LIMIT and not may_pause:
            self.long_pauses[name] = pause

    def verify(self):
        """Each member has every acknowledged write at its revision, no read has missed the first one, and no pause was too long."""
        test = self.test
        written = {(event["key"], event["key"], event["revision"]) for event in self.events("key")}
        for pod in test.pods():
            _, stored = test.contents(
                url=f"{test.scheme}://{pod['metadata']['name']}.{test.name}-headless.{test.namespace}.svc.cluster.local:2379"
            )
            test.assertEqual(written - {(kv["key"], kv["value"], kv["mod_revision"]) for kv in stored}, set())

        reads = [event["found"] for event in self.events("found")]
        test.assertEqual(set(reads), {True})
        print(f"\n  {len(written)} acknowledged writes, none lost; {len(reads)} reads, none empty", flush=True)
        test.assertEqual(self.long_pauses, {})
