"""Kubernetes keeps its objects when its store moves: etcd, quorate on the same directories, a restore by etcdutl, and etcd again.

The three members run the command of kubeadm's static pod, with its certificates, on different ports. `run` prepares the namespaces.
"""

import json
import shutil
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import yaml

QUORATE, REFERENCE = Path(sys.argv[1]), Path(sys.argv[2])
WORK, PKI = Path("/mnt"), Path("/etc/kubernetes/pki")
PATCHES = Path(__file__).resolve().parents[2] / "deploy/kubeadm"
HOST = "192.0.2.1"
MEMBERS = range(3)
CLUSTER = ",".join(f"m{member}=https://{HOST}:238{member}" for member in MEMBERS)
ENDPOINTS = [f"https://127.0.0.1:237{member}" for member in MEMBERS]
TIMEOUT_SECONDS = 300


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"


def start(name, *command):
    with (WORK / f"{name}.log").open("a") as log:
        return subprocess.Popen(command, stdout=log, stderr=log)


def kill(*processes):
    for process in processes:
        process.kill()
        process.wait()


def identity(member):
    return [f"--name=m{member}", f"--data-dir={WORK}/m{member}", f"--initial-cluster={CLUSTER}", f"--initial-advertise-peer-urls=https://{HOST}:238{member}"]


def start_store(binary, pod):
    def command(member):
        ports = [f"--listen-client-urls={ENDPOINTS[member]}", f"--advertise-client-urls={ENDPOINTS[member]}", f"--listen-peer-urls=https://{HOST}:238{member}"]
        return [binary, *pod["command"][1:], *identity(member), *ports, f"--listen-metrics-urls=http://127.0.0.1:239{member}"]

    members = [start(f"m{member}", *command(member)) for member in MEMBERS]
    for member in MEMBERS:
        for probe in "startupProbe", "livenessProbe", "readinessProbe":
            fetch(f"http://127.0.0.1:239{member}{pod[probe]['httpGet']['path']}")
    return members


def start_api_server():
    files = {
        "etcd-cafile": "etcd/ca.crt",
        "etcd-certfile": "apiserver-etcd-client.crt",
        "etcd-keyfile": "apiserver-etcd-client.key",
        "tls-cert-file": "apiserver.crt",
        "tls-private-key-file": "apiserver.key",
        "client-ca-file": "ca.crt",
        "service-account-key-file": "sa.pub",
        "service-account-signing-key-file": "sa.key",
    }
    flags = [f"--etcd-servers={','.join(ENDPOINTS)}", "--service-account-issuer=https://issuer.test", "--service-cluster-ip-range=10.96.0.0/16"]
    return start("api-server", "kube-apiserver", *flags, *(f"--{flag}={PKI / file}" for flag, file in files.items()))


def fetch(url, body=None, context=None):
    """Repeats a request until it succeeds. A conflict means that an earlier attempt has created the object."""
    request = urllib.request.Request(url, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return opener.open(request, timeout=30).read()
        except OSError as error:
            if isinstance(error, urllib.error.HTTPError) and error.code == 409:
                return b""
            if time.monotonic() > deadline:
                print(*(f"{log}:\n{log.read_text()[-3000:]}" for log in WORK.glob("*.log")), sep="\n")
                raise
            time.sleep(0.3)


def config_maps(body=None):
    context = ssl.create_default_context(cafile=PKI / "ca.crt")
    context.load_cert_chain(PKI / "apiserver-kubelet-client.crt", PKI / "apiserver-kubelet-client.key")
    return fetch(f"https://{HOST}:6443/api/v1/namespaces/default/configmaps", body, context)


def check_and_add(step, expected):
    """Checks that all objects are unchanged, with their UIDs and versions, and returns them with those of this step."""

    def objects():
        return {item["metadata"]["name"]: item for item in json.loads(config_maps())["items"]}

    assert objects() == expected, step
    for number in range(50):
        config_maps({"metadata": {"name": f"step-{len(expected)}-{number}"}, "data": {"step": step}})
    found = objects()
    assert len(found) == len(expected) + 50, step
    print(f"{step}: {len(expected)} objects kept, 50 added", flush=True)
    return found


def restore_by_etcdutl(processes):
    tls = [f"--cacert={PKI}/etcd/ca.crt", f"--cert={PKI}/etcd/healthcheck-client.crt", f"--key={PKI}/etcd/healthcheck-client.key"]
    # A linearizable read brings this member up to date.
    run(REFERENCE / "etcdctl", f"--endpoints={ENDPOINTS[0]}", *tls, "get", "any")
    run(REFERENCE / "etcdctl", f"--endpoints={ENDPOINTS[0]}", *tls, "snapshot", "save", WORK / "snapshot.db")
    kill(*processes)
    for member in MEMBERS:
        shutil.rmtree(WORK / f"m{member}")
        run(REFERENCE / "etcdutl", "snapshot", "restore", WORK / "snapshot.db", *identity(member), "--bump-revision=1000000", "--mark-compacted")


def main():
    config = WORK / "kubeadm.yaml"
    version = "kubeadm.k8s.io/v1beta4"
    init = {"apiVersion": version, "kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": HOST}, "patches": {"directory": str(PATCHES)}}
    cluster = {"apiVersion": version, "kind": "ClusterConfiguration", "kubernetesVersion": "v1.34.3", "etcd": {"local": {"dataDir": f"{WORK}/unused"}}}
    config.write_text(yaml.safe_dump_all([init, cluster]))
    for phase in ("certs", "all"), ("etcd", "local"):
        run("kubeadm", "init", "phase", *phase, f"--config={config}")
    (pod,) = yaml.safe_load(Path("/etc/kubernetes/manifests/etcd.yaml").read_text())["spec"]["containers"]
    assert (pod["command"][0], pod["image"].split(":")[0], pod["securityContext"]["runAsUser"]) == ("etcd", "quorate", 0), pod

    store, api_server = start_store(REFERENCE / "etcd", pod), start_api_server()
    objects = check_and_add("etcd", {})
    # The API server keeps running.
    kill(*store)
    store = start_store(QUORATE, pod)
    objects = check_and_add("quorate on the same directories", objects)
    for step, binary in ("quorate after a restore by etcdutl", QUORATE), ("etcd again", REFERENCE / "etcd"):
        restore_by_etcdutl([api_server, *store])
        store, api_server = start_store(binary, pod), start_api_server()
        objects = check_and_add(step, objects)


main()
