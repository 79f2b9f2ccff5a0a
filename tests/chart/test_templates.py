"""The chart without a cluster: its objects, and the values that it refuses."""

import json
import re
import tempfile
import tomllib
import unittest
from pathlib import Path

import yaml
from argo import waves
from kubernetes_validate.utils import validate
from release import CHART, HERE, CommandError, run

ROOT = HERE.parents[1]
VERSIONS = ["1.30", "1.37"]
CUSTOM_KINDS = {"Certificate", "PodMonitor", "PrometheusRule"}
MONITORING = "metrics.enabled=true,metrics.podMonitor.enabled=true,metrics.prometheusRule.enabled=true,metrics.dashboards.enabled=true"
CERT_MANAGER = "auth.client.secureTransport=true,auth.peer.secureTransport=true,certManager.issuerRef.name=ca"
BACKUPS = "backup.enabled=true,backup.store=s3://bucket/a,backup.credentialsSecret=aws,backup.keySecret=key"
CHECK = f"{BACKUPS},backup.check.schedule=@daily"
RESTORE = f"{CHECK},replicaCount=1,restore.to=latest"
EGRESS = "networkPolicy.allowExternalEgress=false,networkPolicy.extraEgress[0].ports[0].port=443"
OPTIONS = (
    "volumePermissions.enabled=true,podAntiAffinityPreset=hard,networkPolicy.allowExternal=false,pdb.minAvailable=51%,"
    "service.type=NodePort,service.nodePorts.client=31379,image.pullSecrets={pull},persistentVolumeClaimRetentionPolicy.enabled=true,"
    "commonLabels.team=a,commonAnnotations.note=b,extraEnvVarsCM=more,tolerations[0].operator=Exists,persistence.storageClass=-"
)


def render(settings="", *flags, chart=CHART, values=None):
    text = run(
        "helm", "template", "store", chart, "--namespace=apps", f"--set={settings}", *flags, "--values=-", stdin=json.dumps(values or {})
    )
    return [item for item in yaml.load_all(text, yaml.CSafeLoader) if item]


def find(objects, kind, name="store-quorate"):
    (found,) = (item for item in objects if (item["kind"], item["metadata"]["name"]) == (kind, name))
    return found


def pod_template(objects):
    return find(objects, "StatefulSet")["spec"]["template"]


def all_pods(settings=""):
    """Each pod or template of one, by the suffix of its object's name. The members' is empty."""
    objects = render("replicaCount=1,exportToEtcd=true", f"--set={settings}", "--is-upgrade")
    objects += render(CHECK, f"--set={settings}") + render(RESTORE, f"--set={settings}") + render(settings)
    return {
        item["metadata"]["name"].removeprefix("store-quorate"): item["spec"].get("jobTemplate", item)["spec"].get("template", item)
        for item in objects
        if item["kind"] in ("StatefulSet", "CronJob", "Job", "Pod")
    }


def variables(objects):
    return [(entry["name"], entry.get("value")) for entry in pod_template(objects)["spec"]["containers"][0]["env"]]


class Objects(unittest.TestCase):
    def test_they_fit_the_schemas_of_kubernetes(self):
        objects = render() + render(f"{MONITORING},{CERT_MANAGER},{CHECK},{EGRESS},{OPTIONS}")
        objects += render("replicaCount=1,exportToEtcd=true", "--is-upgrade")
        objects += render(f"{RESTORE},{OPTIONS},restore.from=/restore,restore.existingClaim=other")
        objects += render("persistence.enabled=false,backup.enabled=true,backup.existingClaim=shared,auth.rbac.create=false")
        for item in {json.dumps(item): item for item in objects if item["kind"] not in CUSTOM_KINDS}.values():
            for version in VERSIONS:
                self.assertEqual(validate(item, version, strict=True), version)

    def test_the_memory_limit_follows_that_of_the_container(self):
        def limits(memory, **values):
            objects = render(values={"resources": {"limits": {"memory": memory}}, **values})
            return [value for name, value in variables(objects) if name == "ETCD_MEMORY_LIMIT"]

        for memory, expected in [("320Mi", 256 << 20), ("1.5G", 1_200_000_000), (10**9, 800_000_000)]:
            self.assertEqual(limits(memory), [str(expected)])
        self.assertEqual(limits("128Mi"), [])
        self.assertEqual(limits("1Gi", extraEnvVarsCM="more"), [])
        self.assertEqual(limits("1Gi", extraEnvVars=[{"name": "ETCD_MAX_REQUEST_BYTES", "value": "30Mi"}]), [])
        self.assertEqual(limits("1Gi", extraEnvVars=[{"name": "ETCD_MEMORY_LIMIT", "value": "0"}]), ["0"])
        self.assertNotIn("ETCD_MEMORY_LIMIT", dict(variables(render())))

    def test_the_version_is_the_crates(self):
        version = tomllib.loads((ROOT / "Cargo.toml").read_text())["package"]["version"]
        chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
        self.assertEqual((chart["version"], chart["appVersion"]), (version, version))

    def test_only_members_and_hooks_reach_the_peer_port(self):
        objects = render()
        (rule,) = (rule for rule in find(objects, "NetworkPolicy")["spec"]["ingress"] if {"port": 2380} in rule["ports"])
        admitted = {"app.kubernetes.io/name": "quorate", "app.kubernetes.io/instance": "store"}
        self.assertEqual(rule["from"], [{"podSelector": {"matchLabels": admitted}}])
        hook = find(objects, "Job", "store-quorate-upgrade")["spec"]["template"]
        for pod in hook, pod_template(objects):
            self.assertLessEqual(admitted.items(), pod["metadata"]["labels"].items())
            self.assertFalse(pod["spec"]["automountServiceAccountToken"])
        self.assertFalse(find(objects, "Service")["spec"]["selector"].items() <= hook["metadata"]["labels"].items())

    def test_large_numbers_keep_their_digits(self):
        settings = dict(variables(render(values={"quotaBackendBytes": 8 << 30, "autoCompactionRetention": 1000000})))
        self.assertEqual(settings["ETCD_QUOTA_BACKEND_BYTES"], "8589934592")
        self.assertEqual(settings["ETCD_AUTO_COMPACTION_RETENTION"], "1000000")

    def test_an_extra_variable_replaces_the_charts(self):
        settings = variables(render("extraEnvVars[0].name=ETCD_LOG_LEVEL,extraEnvVars[0].value=warn"))
        self.assertEqual([value for name, value in settings if name == "ETCD_LOG_LEVEL"], ["warn"])

    def test_issued_certificates_are_mounted(self):
        objects = render(CERT_MANAGER)
        mounted = [volume.get("secret", {}).get("secretName") for volume in pod_template(objects)["spec"]["volumes"]]
        for port, variable in ("client", "ETCD_CERT_FILE"), ("peer", "ETCD_PEER_CERT_FILE"):
            certificate = find(objects, "Certificate", f"store-quorate-{port}-tls")["spec"]
            self.assertIn(certificate["secretName"], mounted)
            self.assertIn("*.store-quorate-headless.apps.svc.cluster.local", certificate["dnsNames"])
            self.assertIn((variable, f"/etc/quorate/{port}/tls.crt"), variables(objects))

    def test_the_checksum_changes_only_if_pods_can_restart(self):
        def checksum(settings=""):
            return find(render(settings), "StatefulSet")["metadata"]["annotations"]["checksum/rollout"]

        default = checksum()
        self.assertEqual(checksum("replicaCount=5,service.type=NodePort"), default)
        for settings in "image.tag=other", "podAnnotations.a=b", "updateStrategy.type=OnDelete", "updateStrategy=null":
            self.assertNotEqual(checksum(settings), default, settings)

    def test_only_a_generated_password_is_write_once(self):
        generated, given = (find(render(settings), "Secret") for settings in ("", "auth.rbac.rootPassword=a"))
        self.assertEqual((generated["type"], generated["immutable"]), ("quorate/generated-password", True))
        self.assertEqual((given["type"], given.get("immutable")), ("Opaque", None))

    def test_all_pods_have_egress(self):
        for settings in "", "networkPolicy.allowExternalEgress=null":
            policy = find(render(settings), "NetworkPolicy", "store-quorate-egress")["spec"]
            self.assertEqual((policy["policyTypes"], policy["egress"]), (["Egress"], [{}]))
        for pod in all_pods().values():
            self.assertLessEqual(policy["podSelector"]["matchLabels"].items(), pod["metadata"]["labels"].items())

    def test_limited_egress_keeps_dns_peers_and_backups(self):
        objects = render(f"{BACKUPS},{EGRESS}")
        dns, members, backups = find(objects, "NetworkPolicy", "store-quorate-egress")["spec"]["egress"]
        self.assertIn({"port": 53, "protocol": "UDP"}, dns["ports"])
        self.assertEqual(members["to"], [{"podSelector": find(objects, "StatefulSet")["spec"]["selector"]}])
        self.assertEqual([entry["port"] for entry in members["ports"]], [2379, 2380, 2381])
        self.assertEqual(backups, {"ports": [{"port": 443}]})

    def test_argo_cd_runs_the_hook_between_its_certificate_and_the_members(self):
        shifted = {"commonAnnotations": {"argocd.argoproj.io/sync-wave": "-5"}}
        for objects in render(CERT_MANAGER), render(CERT_MANAGER, "--is-upgrade"), render(CERT_MANAGER, values=shifted):
            first, second, rest = waves(objects)
            self.assertEqual(first, [find(objects, "Certificate", "store-quorate-peer-tls")])
            self.assertEqual(second, [find(objects, "Job", "store-quorate-upgrade")])
            self.assertFalse({"Job", "Pod"} & {item["kind"] for item in rest})

    def test_all_hooks_take_labels_and_annotations(self):
        for value, field in ("podLabels", "labels"), ("podAnnotations", "annotations"):
            pods = all_pods(f"hooks.{value}.mesh=off,hooks.{value}.by=all,preUpgradeJob.{value}.by=job")
            self.assertNotIn("mesh", pods.pop("")["metadata"].get(field, {}))
            found = {name: "{mesh} {by}".format_map(pod["metadata"][field]) for name, pod in pods.items()}
            others = dict.fromkeys(["-check", "-export-0", "-restore", "-test"], "off all")
            self.assertEqual(found, {"-upgrade": "off job", "-rollback": "off job"} | others)

    def test_the_hooks_have_the_members_token(self):
        pods = all_pods("initialClusterToken=private")
        for name in "", "-upgrade", "-rollback":
            self.assertIn({"name": "ETCD_INITIAL_CLUSTER_TOKEN", "value": "private"}, pods[name]["spec"]["containers"][0]["env"])

    def test_the_password_is_reset_only_on_request(self):
        self.assertNotIn("ETCD_ROOT_PASSWORD_RESET", dict(variables(render())))
        self.assertIn(("ETCD_ROOT_PASSWORD_RESET", "true"), variables(render("auth.rbac.resetPassword=true")))

    def test_openshift_assigns_the_user(self):
        switch, openshift = "global.compatibility.openshift.adaptSecurityContext", "--api-versions=security.openshift.io/v1"
        for pod in all_pods(f"{switch}=force,containerSecurityContext.runAsUser=1001,volumePermissions.enabled=true").values():
            self.assertNotRegex(json.dumps(pod), '"(runAsUser|runAsGroup|fsGroup)"')
            self.assertTrue(pod["spec"]["containers"][0]["securityContext"]["runAsNonRoot"])
        for arguments, user in ([f"{switch}=auto", openshift], None), ([f"{switch}=auto"], 1001), (["", openshift], 1001):
            self.assertEqual(pod_template(render(*arguments))["spec"]["securityContext"].get("runAsUser"), user, arguments)

    def test_the_notes_warn_without_a_registry(self):
        for settings in "", "image.registry=a.example", "global.imageRegistry=a.example", "image.repository=a.example/quorate":
            notes = run("helm", "install", "store", CHART, "--dry-run=client", f"--set={settings}")
            self.assertEqual("image.registry is not set" in notes, not settings, settings)


class Backups(unittest.TestCase):
    def test_a_restore_stops_the_members_and_keeps_their_claims(self):
        objects = render(RESTORE, values={"persistentVolumeClaimRetentionPolicy": {"enabled": True, "whenScaled": "Delete"}})
        members = find(objects, "StatefulSet")["spec"]
        self.assertEqual((members["replicas"], members["persistentVolumeClaimRetentionPolicy"]["whenScaled"]), (0, "Retain"))
        (job,) = (item for item in objects if item["kind"] == "Job")
        self.assertEqual(waves(objects)[-1], [job])
        self.assertNotIn("rollback", job["metadata"]["annotations"]["helm.sh/hook"])

    def test_a_restore_chooses_its_state(self):
        time = "2026-11-23T15:30+01:00"
        for to, flag in ("latest", "--latest"), (1000000002, "--to-revision=1000000002"), (time, f"--to-time={time}"), ("", "--data-dir"):
            objects = render("replicaCount=1", values={"restore": {"from": "s3://bucket/b", "to": to}})
            (container,) = find(objects, "Job", "store-quorate-restore")["spec"]["template"]["spec"]["containers"]
            self.assertIn(f"restore $(RESTORE_SOURCE) {flag}", " ".join(container["args"]))
            self.assertEqual(find(objects, "ConfigMap", "store-quorate-members")["data"]["RESTORE_SOURCE"], "s3://bucket/b")

    def test_a_restore_accepts_each_source_within_its_reach(self):
        for settings in (
            "backup.enabled=true,backup.existingClaim=a,restore.to=latest,networkPolicy.allowExternalEgress=false",
            "restore.existingClaim=a,restore.from=/restore/etcd.db",
            "extraVolumeMounts[0].mountPath=/share,restore.from=/share/etcd.db",
            f"{EGRESS},restore.from=s3://bucket/b",
        ):
            find(render(f"replicaCount=1,{settings}"), "Job", "store-quorate-restore")

    def test_only_a_restore_from_elsewhere_gets_other_secrets(self):
        for source, expected in ("", []), ("s3://bucket/b", ["store-quorate-restore"]):
            objects = render(f"{RESTORE},restore.credentialsSecret=their-aws,restore.keySecret=their-key,restore.from={source}")
            for secret in "their-aws", "their-key":
                self.assertEqual([item["metadata"]["name"] for item in objects if secret in json.dumps(item)], expected)

    def test_the_check_cannot_hold_back_a_restore_or_an_export(self):
        def has_check(settings):
            return any(item["kind"] == "CronJob" for item in render(settings, "--is-upgrade"))

        self.assertTrue(has_check(CHECK))
        self.assertFalse(has_check(RESTORE))
        self.assertFalse(has_check(f"{CHECK},replicaCount=1,exportToEtcd=true"))

    def test_the_check_has_the_members_access(self):
        pod = all_pods("backup.check.maxAge=10m")["-check"]["spec"]
        (container,) = pod["containers"]
        self.assertEqual(container["args"], ["backup", "check", "s3://bucket/a", "--max-age=10m", "--key-file=/etc/quorate/backup/key"])
        self.assertIn({"secretRef": {"name": "aws"}}, container["envFrom"])
        self.assertEqual(pod["serviceAccountName"], "store-quorate")

    def test_the_values_of_an_earlier_release_ask_for_neither(self):
        names = {item["metadata"]["name"] for item in render(f"{BACKUPS},restore=null,backup.check=null")}
        self.assertFalse(names & {"store-quorate-check", "store-quorate-restore"})


class Package(unittest.TestCase):
    """The packaged chart, as a dependency with the alias `etcd`."""

    def setUp(self):
        self.parent = Path(self.enterContext(tempfile.TemporaryDirectory()))
        dependencies = [{"name": "quorate", "alias": "etcd", "version": "*"}]
        (self.parent / "Chart.yaml").write_text(
            json.dumps({"apiVersion": "v2", "name": "a", "version": "1.0.0", "dependencies": dependencies})
        )
        run("helm", "package", CHART, "--destination", self.parent / "charts")

    def test_parents_change_only_the_image(self):
        for name in "apisix", "mayastor", "milvus":
            values = yaml.safe_load((HERE / f"parents/{name}.yaml").read_text())
            objects = render("etcd.image.repository=quorate", chart=self.parent, values={"etcd": values})
            for service in "store-etcd", "store-etcd-headless":
                self.assertEqual(find(objects, "Service", service)["spec"]["ports"][0]["port"], 2379)

    def test_it_has_the_current_alerts_and_dashboard(self):
        objects = render(MONITORING.replace("metrics.", "etcd.metrics."), chart=self.parent)
        dashboard = find(objects, "ConfigMap", "store-etcd-dashboards")["data"]["quorate-cluster.json"]
        self.assertEqual(dashboard, (ROOT / "deploy/monitoring/dashboards/cluster.json").read_text())

        source = yaml.safe_load((ROOT / "deploy/monitoring/alerts.yml").read_text())
        rules = [rule for group in find(objects, "PrometheusRule", "store-etcd")["spec"]["groups"] for rule in group["rules"]]
        self.assertEqual(
            [rule.get("annotations") for rule in rules], [rule.get("annotations") for group in source["groups"] for rule in group["rules"]]
        )
        for rule in rules:
            self.assertIn('cluster="apps/store-etcd"', rule["expr"])


class Dockerfile(unittest.TestCase):
    text = (ROOT / "deploy/Dockerfile").read_text()

    def test_it_has_the_settings_of_the_packaged_image(self):
        script = (ROOT / "deploy/package/image").read_text()
        script = script.replace("$user", re.search(r"\nuser=(\d+)", script)[1])
        forms = {"user": "USER {}", "env": "ENV {}", "workingdir": "WORKDIR {}", "exposedports": "EXPOSE {}"}
        forms["entrypoint"] = 'ENTRYPOINT ["{}"]'
        expected = [forms[name].format(value) for name, value in re.findall(r"--config\.(\w+) (\S+)", script) if name != "label"]
        last_stage = self.text.split("FROM scratch\n")[1].splitlines()
        self.assertCountEqual([line for line in last_stage if not line.startswith(("COPY", "LABEL", " "))], expected)

    def test_it_has_the_crates_version_of_rust(self):
        version = tomllib.loads((ROOT / "Cargo.toml").read_text())["package"]["rust-version"]
        self.assertIn(f"FROM rust:{version}-", self.text)


class Refusals(unittest.TestCase):
    def test_no_value_for_security_or_data_is_dropped(self):
        reasons = {
            "replicaCount=0": "replicaCount",
            "autoCompactionRetention=1d": "autoCompactionRetention",
            "backup.continuous=5sec": "continuous",
            "backup.schedule=daily": "schedule",
            "resources.limit.memory=1Gi": "limit",
            "persistence.size=8GB": "size",
            "persistance.enabled=true": "persistance",
            "persistence.existingClaim=a": "existingClaim",
            "networkPolicy.enabled=false,networkPolicy.allowExternalEgress=false": "has no effect",
            f"{BACKUPS},networkPolicy.allowExternalEgress=false": "cuts the members off",
            "networkPolicy.enabled=false,networkPolicy.allowExternal=false": "has no effect",
            "readinessProbe.enabled=false": "readinessProbe",
            "peer.secureTransport=true": "secureTransport",
            "image.repository=bitnami/etcd": "cannot run etcd",
            "disasterRecovery.enabled=true": "use backup.enabled",
            "startFromSnapshot.enabled=true": "startFromSnapshot is not supported",
            "existingConfigmap=a": "use extraEnvVars",
            "auth.token.type=jwt": "only the type simple",
            "auth.token.privateKey.existingSecret=a": "only the type simple",
            "auth.rbac.create=false,auth.rbac.rootPassword=a": "would be open",
            "auth.rbac.create=false,auth.rbac.allowNoneAuthentication=false": "would be open",
            "auth.tls.enabled=true": "set auth.client.secureTransport",
            "auth.client.enableAuthentication=true": "secureTransport is false",
            "auth.peer.secureTransport=true": "needs a certificate",
            "auth.peer.secureTransport=true,auth.peer.useAutoTLS=true,auth.peer.enableAuthentication=true": "verifies no certificate",
            f"{CERT_MANAGER},auth.client.existingSecret=a,auth.peer.existingSecret=a": "must differ",
            "certManager.issuerRef.name=ca": "has no effect",
            "extraEnvVars[0].name=ETCD_INITIAL_CLUSTER_STATE": "must not set",
            "backup.enabled=true": "needs either",
            "backup.enabled=true,backup.store=/tmp": "backup.store",
            "backup.existingClaim=a": "no backups would be made",
            "auth.rbac.create=false,auth.rbac.resetPassword=true": "would be open",
            "backup.check.schedule=@daily": "needs backup.enabled",
            "restore.to=latest": "needs a source",
            f"{RESTORE},restore.to=2026-11-23T14:30:00": "restore.to",
            f"{RESTORE},replicaCount=3": "set replicaCount=1",
            f"{RESTORE},replicaCount=5": "clear restore.from and restore.to",
            f"{RESTORE},restore.from=/restore/etcd.db": "no volume has",
            f"{RESTORE},restore.from=/backups/a": "no volume has",
            f"{RESTORE},restore.existingClaim=a": "not on restore.existingClaim",
            f"{RESTORE},restore.existingClaim=a,restore.from=s3://bucket/b": "not on restore.existingClaim",
            "replicaCount=1,restore.from=s3://bucket/b,networkPolicy.allowExternalEgress=false": "cuts the restore off",
            f"{RESTORE},persistence.enabled=false": "needs persistence.enabled",
            "exportToEtcd=true": "needs an installed release",
        }
        for settings, reason in reasons.items():
            with self.subTest(settings), self.assertRaisesRegex(CommandError, reason):
                render(settings)
