"""Runs the pods of the manifests without Kubernetes.

A pod gets the image as its read-only root, a network namespace, and the user, arguments, variables and volumes of its manifest.
/etc/hosts stands in for the cluster's DNS. Init containers run this machine's programs, with the capabilities of the manifest.
"""

import functools
import itertools
import json
import re
import shlex
import shutil

import yaml
from common import DEPLOY, IMAGE, Case, get, run

NUMBERS = itertools.count()


@functools.cache
def rendered(name):
    return run("kustomize", "build", DEPLOY / "kubernetes" / name)


class Manifests:
    def __init__(self, name):
        self.all = list(yaml.safe_load_all(rendered(name)))
        (self.workload,) = (item for item in self.all if item["kind"] in ("DaemonSet", "StatefulSet"))
        self.namespace = self.workload["metadata"]["namespace"]
        self.pod = self.workload["spec"]["template"]["spec"]
        (self.container,) = self.pod["containers"]
        self.settings = self.find("ConfigMap", self.container["envFrom"][0]["configMapRef"]["name"])["data"]

    def find(self, kind, name):
        (found,) = (item for item in self.all if (item["kind"], item["metadata"]["name"]) == (kind, name))
        return found

    def port(self, name):
        (number,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == name)
        return number


class Cluster(Case):
    """A test with secrets and host names for its pods."""

    def setUp(self):
        super().setUp()
        self.hosts = self.dir / "hosts"
        self.hosts.touch()
        self.certify("ca", "ca")
        client = self.secret("client", "root", "DNS:client")
        self.credentials = [f"--cacert={client}/ca.crt", f"--cert={client}/tls.crt", f"--key={client}/tls.key"]

    def certify(self, name, common_name, *flags):
        (self.dir / name).mkdir()
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt"
        run(*request.split(), "-subj", f"/CN={common_name}", *flags, cwd=self.dir / name)

    def secret(self, name, common_name, *names):
        issuer = "-CA ../ca/tls.crt -CAkey ../ca/tls.key -addext basicConstraints=CA:FALSE"
        self.certify(name, common_name, *issuer.split(), "-addext", "subjectAltName=" + ",".join(names))
        shutil.copy(self.dir / "ca/tls.crt", self.dir / name / "ca.crt")
        return self.dir / name

    def publish(self, name, ip):
        with self.hosts.open("a") as file:
            print(ip, name, file=file)

    def ready(self, *pods):
        for pod in pods:
            self.until(f"{pod.name} is ready", lambda: pod.probe("readiness") == 200)

    def alive_but_not_ready(self, *pods):
        for pod in pods:
            for probe, status in ("readiness", 503), ("startup", 200), ("liveness", 200):
                self.until(f"the {probe} probe of {pod.name} gets {status}", lambda: pod.probe(probe) == status)


class Pod:
    def __init__(self, cluster, manifests, name, ip):
        self.cluster, self.manifests, self.name, self.ip = cluster, manifests, name, ip
        self.volumes = cluster.new_dir()
        self.process = None
        self.network = network = f"pod{next(NUMBERS)}"
        run("ip", "netns", "add", network)
        run("ip", "link", "add", network, "up", "master", "pods", "type", "veth", "peer", "eth0", "netns", network)
        cluster.addCleanup(run, "ip", "link", "delete", network)
        run("ip", "-n", network, "-batch", "-", input=f"address add {ip}/24 dev eth0\nlink set eth0 up\nlink set lo up\n")
        run("ip", "neighbour", "flush", "dev", "pods")

    def volume(self, name):
        """Its directory, with the owner and the modes that the kubelet gives it."""
        group = self.manifests.pod["securityContext"]["fsGroup"]
        sources = {claim["metadata"]["name"]: claim for claim in self.manifests.workload["spec"].get("volumeClaimTemplates", [])}
        source = (sources | {volume["name"]: volume for volume in self.manifests.pod["volumes"]})[name]
        path = self.volumes / name
        path.mkdir(exist_ok=True)
        if secret := source.get("secret"):
            files = (self.cluster.dir / secret["secretName"]).iterdir()
            run("install", f"--group={group}", f"--mode={secret['defaultMode']:o}", *files, path)
        elif "hostPath" not in source:
            shutil.chown(path, group=group)
            path.chmod(0o2775)
        return path

    def mounts(self, container):
        return {mount["mountPath"]: self.volume(mount["name"]) for mount in container["volumeMounts"]}

    def command_and_variables(self):
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": self.manifests.namespace,
            "spec.nodeName": self.name,
            "status.podIP": self.ip,
            "metadata.labels['topology.kubernetes.io/zone']": f"zone-of-{self.name}",
        }
        env = dict(self.manifests.settings)
        expand = functools.partial(re.sub, r"\$\((\w+)\)", lambda reference: env[reference[1]])
        for entry in self.manifests.container["env"]:
            env[entry["name"]] = expand(entry["value"]) if "value" in entry else fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        entrypoint = json.loads((IMAGE / "config.json").read_text())["process"]["args"]
        return entrypoint + [expand(arg) for arg in self.manifests.container["args"]], env

    def start(self):
        security = self.manifests.pod["securityContext"]
        for init in self.manifests.pod.get("initContainers", []):
            own, mounts = security | init["securityContext"], self.mounts(init)
            capabilities = ",+".join(["-all", *own["capabilities"]["add"]]).lower()
            command = [mounts.get(arg, arg) for arg in init["command"]]
            run("setpriv", f"--reuid={own['runAsUser']}", f"--bounding-set={capabilities}", *command)

        root = self.cluster.new_dir()
        run("cp", "--archive", "--link", f"{IMAGE}/rootfs/.", root)
        (root / "etc/hosts").hardlink_to(self.cluster.hosts)
        script = [["mount", "--bind", "--read-only", root, root]]
        for target, source in (self.mounts(self.manifests.container) | {"/proc": "/proc"}).items():
            (root / target[1:]).mkdir(parents=True, exist_ok=True)
            script.append(["mount", "--bind", source, root / target[1:]])
        command, env = self.command_and_variables()
        user = [f"--userspec={security['runAsUser']}:{security['runAsGroup']}", f"--groups={security['fsGroup']}"]
        script.append(["exec", "chroot", *user, root, *command])
        script = "\n".join(shlex.join(map(str, line)) for line in script)
        self.process = self.cluster.start("nsenter", f"--net=/run/netns/{self.network}", "unshare", "--mount", "sh", "-ec", script, env=env)
        return self

    def kill(self):
        self.cluster.kill(self.process)

    def logs(self, text):
        self.cluster.until(f"{self.name} logs {text!r}", lambda: text in self.cluster.logs[self.process].read_text())

    def probe(self, kind):
        request = self.manifests.container[f"{kind}Probe"]["httpGet"]
        return get(self.ip, self.manifests.port(request["port"]), request["path"])[0]

    def flags(self):
        """For etcdctl."""
        return [f"--endpoints=https://{self.ip}:{self.manifests.port('client')}", *self.cluster.credentials]
