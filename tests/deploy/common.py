"""What the tests share. `run` prepares their files, and starts them in namespaces of their own."""

import http.client
import os
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
WORK = Path(os.environ["QUORATE_DEPLOY_WORK"])
DIST = WORK / "dist"
BINARY = DIST / "quorate"
IMAGE = WORK / "image"
# Seconds. No test measures time: this only ends one that would never pass.
PATIENCE = 600


def attempt(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=PATIENCE, **options)


def run(*command, **options):
    done = attempt(*command, **options)
    assert done.returncode == 0, f"{command} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout


def artefact(suffix):
    (file,) = DIST.glob(f"*{suffix}")
    return file


def get(host, port, path):
    """Status and body; no status if there is no answer."""
    connection = http.client.HTTPConnection(host, port, timeout=60)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return None, str(error)
    finally:
        connection.close()


class Case(unittest.TestCase):
    """A test with a directory, and with processes that have to run until it stops them."""

    def setUp(self):
        self.dir = self.new_dir()
        self.logs = {}

    def tearDown(self):
        for process in list(self.logs):
            self.kill(process)

    @staticmethod
    def new_dir():
        path = Path(tempfile.mkdtemp(dir=WORK))
        path.chmod(0o755)
        return path

    def start(self, *command, env):
        log = self.new_dir() / "log"
        with log.open("w") as file:
            process = subprocess.Popen(command, env={"PATH": os.environ["PATH"]} | env, stdout=file, stderr=file)
        self.logs[process] = log
        return process

    def kill(self, process):
        process.kill()
        process.wait()
        del self.logs[process]

    def stop(self, process):
        process.terminate()
        self.assertEqual(process.wait(PATIENCE), 0, self.logs.pop(process).read_text())

    def until(self, what, condition):
        deadline = time.monotonic() + PATIENCE
        while True:
            holds = condition()
            for process, log in self.logs.items():
                if process.poll() is not None:
                    self.fail(f"a process ended before {what}:\n{log.read_text()[-3000:]}")
            if holds:
                return
            if time.monotonic() > deadline:
                self.fail("\n\n".join([f"waited in vain until {what}", *(log.read_text()[-3000:] for log in self.logs.values())]))
            time.sleep(0.5)

    def etcdctl(self, *args, prints):
        """Repeats a command until its output has one of the texts."""

        def has_printed():
            done = attempt(WORK / "etcdctl", "--dial-timeout=30s", "--command-timeout=30s", *args, env={})
            return any(text in done.stdout + done.stderr for text in prints)

        self.until(f"etcdctl {args} prints {prints}", has_printed)

    def write(self, *flags):
        self.etcdctl(*flags, "put", "greeting", "hello", prints=["OK\n"])

    def read(self, *flags):
        self.etcdctl(*flags, "get", "greeting", prints=["greeting\nhello\n"])
