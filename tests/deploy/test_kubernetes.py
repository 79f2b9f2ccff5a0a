"""The manifests: what they say, and what their pods do."""

import json
import re
import signal
import time
import unittest

from common import BINARY, DEPLOY, WORK, attempt, get, run
from kubernetes_validate.utils import SchemaNotFoundError, ValidationError, validate
from pods import Cluster, Manifests, Pod

NAMES = sorted(file.parent.name for file in DEPLOY.glob("kubernetes/*/kustomization.yaml"))
VERSIONS = ["1.30", "1.37"]


class Content(unittest.TestCase):
    def test_manifests_fit_the_schema(self):
        self.assertEqual(NAMES, ["embedded", "external", "standalone"])
        for name in NAMES:
            for item in Manifests(name).all:
                for version in VERSIONS:
                    self.assertEqual(validate(item, version, strict=True), version)

    def test_the_schema_finds_mistakes(self):
        text = json.dumps(Manifests("embedded").workload)
        mistakes = {"livenessProbe": "livelinessProbe", '"5705"': "5705", '"name": "node", ': "", "apps/v1": "apps/v1beta2"}
        for right, wrong in mistakes.items():
            for version in VERSIONS:
                with self.subTest(right), self.assertRaises((ValidationError, SchemaNotFoundError)):
                    validate(json.loads(text.replace(right, wrong)), version, strict=True)

    def test_selectors_and_image_fit(self):
        version = re.search(r"quorate Version: (\S+)", run(BINARY, "--version"))[1]
        self.assertIn(f"image: quorate:{version}\n", (DEPLOY / "kubeadm/etcd+strategic.yaml").read_text())
        for manifests in map(Manifests, NAMES):
            self.assertEqual(manifests.container["image"].split(":")[-1], version)
            labels = manifests.workload["spec"]["template"]["metadata"]["labels"]
            for spec in (item.get("spec", {}) for item in manifests.all):
                if selector := spec.get("selector") or spec.get("podSelector"):
                    self.assertEqual(selector.get("matchLabels", selector), labels)

    def test_pods_have_no_privileges(self):
        confined = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}}
        for manifests in map(Manifests, NAMES):
            self.assertEqual(manifests.container["securityContext"], confined)
            self.assertTrue(manifests.pod["securityContext"]["runAsNonRoot"])
            self.assertFalse(manifests.pod["automountServiceAccountToken"])

    def test_a_start_has_no_time_limit(self):
        for manifests in map(Manifests, NAMES):
            probe = manifests.container["startupProbe"]
            self.assertGreater(probe["periodSeconds"] * probe["failureThreshold"], 365 * 86400)

    def test_a_platforms_pod_belongs_to_its_node(self):
        manifests = Manifests("embedded")
        self.assertTrue(manifests.pod["hostNetwork"])
        self.assertIn("hostPath", manifests.pod["volumes"][0])
        self.assertEqual(manifests.workload["spec"]["updateStrategy"], {"type": "OnDelete"})

    def test_members_can_reach_a_quorum_and_keep_it(self):
        manifests = Manifests("standalone")
        spec = manifests.workload["spec"]
        self.assertEqual(spec["podManagementPolicy"], "Parallel")
        self.assertTrue(manifests.find("Service", spec["serviceName"])["spec"]["publishNotReadyAddresses"])
        self.assertEqual(manifests.find("PodDisruptionBudget", "quorate")["spec"]["minAvailable"], spec["replicas"] // 2 + 1)


def members(cluster, ips=("192.0.2.21", "192.0.2.22", "192.0.2.23"), service="quorate.quorate.svc"):
    """The pods of the StatefulSet, not started yet."""
    manifests = Manifests("standalone")
    domain = f"{manifests.workload['spec']['serviceName']}.{manifests.namespace}.svc"
    cluster.secret("quorate-peer-tls", "quorate-peer", f"DNS:*.{domain}")
    cluster.secret("quorate-server-tls", "quorate", f"DNS:{service}", *(f"IP:{ip}" for ip in ips))
    pods = [Pod(cluster, manifests, f"{manifests.workload['metadata']['name']}-{number}", ip) for number, ip in enumerate(ips)]
    for pod in pods:
        pod.host = f"{pod.name}.{domain}"
    return pods


def schedule(*pods):
    """A member's name resolves only once its pod exists."""
    for pod in pods:
        pod.cluster.publish(pod.host, pod.ip)
        pod.start()


def lose_the_quorum(cluster, servers, clients=()):
    first, second, third = servers
    cluster.write(*third.flags())
    second.kill()
    third.kill()
    cluster.alive_but_not_ready(first, *clients)
    for pod in first, *clients:
        pod.kill()
        cluster.alive_but_not_ready(pod.start())
    cluster.ready(second.start(), first, *clients)
    cluster.read(*first.flags())


class Embedded(Cluster):
    def setUp(self):
        super().setUp()
        self.manifests = Manifests("embedded")
        ips = [*self.manifests.settings["JOIN"].split(","), "192.0.2.4"]
        self.token = self.dir / "platform-token/token"
        self.token.parent.mkdir()
        self.token.write_text(run("openssl", "rand", "-hex", "32"))
        self.pods = [Pod(self, self.manifests, f"node-{number}", ip) for number, ip in enumerate(ips)]

    def test_a_waiting_node_outlives_its_start_timeout(self):
        self.manifests.settings["KV_START_TIMEOUT"] = "10s"
        self.pods[0].start().logs("nodes are ready to bootstrap")
        time.sleep(11)
        self.alive_but_not_ready(self.pods[0])

    def test_no_pod_is_restarted_for_others(self):
        first, second, third, client = self.pods
        self.alive_but_not_ready(first.start(), client.start())
        self.ready(second.start(), third.start(), first, client)
        self.until("the fourth is a client", lambda: '"role":"client"' in get(client.ip, self.manifests.port("health"), "/v1/health")[1])
        self.assertIn('"zone":"zone-of-node-3"', get(client.ip, self.manifests.port("health"), "/v1/health")[1])
        files = self.dir / "operator"
        run(BINARY, "node", "credentials", files, env={"JOIN": self.manifests.settings["JOIN"], "KV_TOKEN_FILE": str(self.token)})
        self.credentials = [f"--cacert={files}/ca.crt", f"--cert={files}/client.crt", f"--key={files}/client.key"]
        lose_the_quorum(self, [first, second, third], [client])


class External(Cluster):
    def test_no_pod_is_restarted_for_the_store(self):
        manifests = Manifests("external")
        endpoints = manifests.find("EndpointSlice", "store")
        service = endpoints["metadata"]["labels"]["kubernetes.io/service-name"]
        self.assertEqual(manifests.find("Service", service)["spec"], {"clusterIP": "None", "ports": endpoints["ports"]})
        domain = f"{service}.{manifests.namespace}.svc"
        store = members(self, [endpoint["addresses"][0] for endpoint in endpoints["endpoints"]], f"*.{domain}")
        for endpoint in endpoints["endpoints"]:
            self.publish(f"{endpoint['hostname']}.{domain}", *endpoint["addresses"])
        self.secret("store-client-tls", "platform", "DNS:platform")

        node = Pod(self, manifests, "node-0", "192.0.2.1").start()
        self.alive_but_not_ready(node)
        schedule(*store)
        self.ready(*store, node)
        lose_the_quorum(self, store, [node])

        # A member that accepts connections and never answers does not hold the node up.
        self.ready(store[2].start())
        store[0].process.send_signal(signal.SIGSTOP)
        node.kill()
        self.ready(node.start())


class Standalone(Cluster):
    def test_no_pod_is_restarted_for_others(self):
        pods = members(self)
        schedule(pods[0])
        self.alive_but_not_ready(pods[0])
        schedule(*pods[1:])
        self.ready(*pods)
        lose_the_quorum(self, pods)

    def test_ports_ask_for_the_right_certificate(self):
        pod = members(self)[0]
        schedule(pod)
        for port, flags in ("client", self.credentials[:1]), ("peer", self.credentials):
            flags = [*flags, f"--endpoints=https://{pod.ip}:{pod.manifests.port(port)}", "--insecure-skip-tls-verify"]

            def is_rejected():
                self.assertNotEqual(attempt(WORK / "etcdctl", *flags, "get", "--consistency=s", "greeting", env={}).returncode, 0)
                return re.search(f"rejected connection on {port} endpoint.*certificate", self.logs[pod.process].read_text())

            self.until(f"the {port} port rejects the connection", is_rejected)

    def test_a_member_without_its_volume_is_replaced(self):
        first, second, lost = members(self)
        schedule(first, second, lost)
        self.ready(first, second, lost)
        self.write(*first.flags())
        lost.kill()

        lost.volumes = self.new_dir()
        self.ready(lost.start())
        self.read(*lost.flags())
