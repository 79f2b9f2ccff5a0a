"""The chart under Kubernetes' controllers."""

import json
import re
import time
from datetime import UTC, datetime

from argo import waves
from gateway import encode
from release import (
    CHART,
    ETCD_IMAGE,
    HERE,
    IMAGE,
    MEMBERS,
    PREVIOUS_IMAGE,
    TIMEOUT,
    CommandError,
    ReleaseTest,
    Writer,
    image_values,
    previous_chart,
    run,
    until,
)

# Its 32 bytes are all 0x42.
BACKUP_KEY = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX"


class Lifecycle(ReleaseTest):
    def test_no_write_is_lost(self):
        self.start_client()
        self.deploy(replicaCount=1)
        self.user = self.root()
        self.settle(1)
        self.assert_needs_login()
        writer = Writer(self)

        with writer.step("scale 1 to 3", 3, may_pause=True):
            self.deploy(replicaCount=3)
        self.assertEqual(len({pod["spec"]["nodeName"] for pod in self.pods()}), 3)

        before = self.pod_ids()
        with writer.step("upgrade", 3):
            self.deploy(quotaBackendBytes=3 << 30)
        self.assertFalse(before & self.pod_ids())

        for ordinal in range(3):
            with writer.step(f"delete pod {ordinal} with its volume", 3):
                self.wipe(ordinal)

        before = self.pod_ids()
        with writer.step("scale 3 to 5", 5):
            self.deploy(replicaCount=5)
        with writer.step("scale 5 to 3", 3):
            self.deploy(replicaCount=3)
        self.assertEqual(before, self.pod_ids())

        with writer.step("roll back to 5, over the old volumes", 5):
            self.helm("rollback", "store", "--wait")
        with writer.step("roll back to 3, and undo the upgrade", 3):
            self.helm("rollback", "store", "2", "--wait")
        self.assertFalse(before & self.pod_ids())

        self.assertEqual(self.root(), self.user)
        writer.verify()


class Installation(ReleaseTest):
    def test_data_and_password_outlive_mistakes_and_the_release(self):
        self.start_client()
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")
        self.deploy()
        self.user = self.root()
        self.settle(3)
        self.put("key", "kept")
        before = self.contents()
        self.assert_healthy()

        self.refuses("has its data in the claims", fullnameOverride="other")
        self.refuses("has its data in the claims", persistence={"enabled": False})
        self.refuses("cannot change", auth={"peer": {"secureTransport": True, "useAutoTLS": True}})
        self.refuses("initialClusterToken cannot change", initialClusterToken="other")
        self.refuses("needs preUpgradeJob", replicaCount=1, preUpgradeJob={"enabled": False})
        self.refuses("must convert all members", replicaCount=1, exportToEtcd=True)

        self.helm("uninstall", "store", "--wait", "--cascade=foreground")
        self.deploy()
        self.assertEqual(self.root(), self.user)
        self.assertEqual(self.contents(), before)

        self.kubectl("delete", "secret", self.name)
        self.refuses("a generated password would not apply")

    def test_a_cluster_that_is_down_is_repaired_but_not_shrunk(self):
        self.start_client()
        self.deploy(replicaCount=1, auth={"rbac": {"create": False}})
        self.deploy(replicaCount=3)
        self.settle(3)
        self.put("key", "kept")
        before = self.contents()
        self.refuses("would lock the clients of an existing cluster out", auth={"rbac": {"rootPassword": "late"}})

        invalid = [{"name": "ETCD_AUTO_COMPACTION_RETENTION", "value": "invalid"}]
        self.deploy("--wait=false", extraEnvVars=invalid, updateStrategy={"type": "OnDelete"})
        self.delete_pods(MEMBERS)
        with self.assertRaisesRegex(CommandError, f"{self.name}-rollback"):
            self.helm("rollback", "store", "1")
        self.assertEqual(self.get("statefulset", self.name)["spec"]["replicas"], 3)
        # Helm leaves the failed rollback pending, and refuses upgrades until another one has succeeded.
        self.helm("rollback", "store", "3")

        self.deploy("--wait=false", extraEnvVars=[])
        self.assertIn("restart all pods at once", run("helm", "--namespace", self.namespace, "get", "notes", "store"))
        self.delete_pods(MEMBERS)
        until("all pods are ready", lambda: self.readiness() == [True] * 3)
        self.assertEqual(self.contents(), before)


class Upgrades(ReleaseTest):
    def test_an_earlier_release_is_upgraded_in_place(self):
        self.start_client()
        self.deploy(chart=previous_chart(self.directory), image=PREVIOUS_IMAGE)
        self.user = self.root()
        self.settle(3)
        writer = Writer(self)

        # With this flag, Helm does not even add the defaults of new values.
        with writer.step("upgrade from the earlier chart", 3):
            self.deploy("--reuse-values")
        self.assert_healthy()
        self.assertEqual(self.root(), self.user)
        writer.verify()

    def test_a_broken_pod_is_mended_without_losing_the_quorum(self):
        self.start_client()
        self.deploy(auth={"rbac": {"create": False}})
        self.settle(3)
        writer = Writer(self)

        too_much, first = {"requests": {"memory": "4000Gi"}}, f"{self.name}-0"
        on_delete, rolling = {"type": "OnDelete"}, {"type": "RollingUpdate"}
        with writer.step("break the last pod, and mend it without an override", 3):
            self.deploy("--wait=false", resources=too_much)
            until("the last pod is down", lambda: self.readiness() == [True, True, False])
            self.deploy(resources={})

        others = self.pod_ids() - {self.get("pod", first)["metadata"]["uid"]}
        with writer.step("break the first pod, and mend it", 3):
            self.deploy("--wait=false", resources=too_much, updateStrategy=on_delete)
            self.delete_pods(first)
            self.refuses(f"{first} is not ready", resources={}, logLevel="warn", updateStrategy=rolling)
            self.deploy("--wait=false", resources={}, logLevel="warn")
            self.delete_pods(first)
            until("all pods are ready", lambda: self.readiness() == [True] * 3)
            self.assertLess(others, self.pod_ids())
            self.deploy(updateStrategy=rolling)
        self.assertFalse(others & self.pod_ids())
        writer.verify()


class Passwords(ReleaseTest):
    def test_a_lost_password_is_reset(self):
        self.start_client()
        self.deploy()
        lost = self.user = self.root()
        self.settle(3)
        self.call("auth/role/add", name="writer")
        self.call("auth/role/grant", name="writer", perm={"permType": "READWRITE", "key": encode("\0"), "range_end": encode("\0")})
        self.call("auth/user/add", name="app", password="secret")
        self.call("auth/user/grant", user="app", role="writer")
        self.user = "app:secret"
        writer = Writer(self)

        self.kubectl("delete", "secret", self.name)
        with writer.step("reset the password", 3):
            self.upgrade("auth.rbac.resetPassword=true", "--wait")
        self.user = self.root()
        with writer.step("turn the reset off", 3):
            self.upgrade("auth.rbac.resetPassword=false", "--wait")
        self.assertCountEqual(self.call("auth/user/list")["users"], ["app", "root"])
        self.assertIn("authentication failed", self.attempt("auth/user/list", {}, user=lost)["error"])
        self.assert_needs_login()
        self.assert_healthy()
        writer.verify()

    def test_a_password_without_effect_fails_the_test(self):
        self.start_client()
        self.deploy(replicaCount=1, auth={"rbac": {"create": False}})
        self.settle(1)
        self.put("key", "private")
        self.assert_healthy()

        rbac = {"rootPassword": "late", "alreadyEnabled": True}
        self.deploy(auth={"rbac": rbac})
        self.settle(1)
        self.assert_problem("Authentication is disabled")

        # With TLS the test does not log in, so it depends on the member's report.
        self.call("auth/user/add", name="root", password="another")
        self.call("auth/user/grant", user="root", role="root")
        self.call("auth/enable")
        self.deploy(auth={"rbac": rbac, "client": {"secureTransport": True, "useAutoTLS": True}})
        self.assert_problem("does not log in")


class Recipes(ReleaseTest):
    def begin(self):
        self.start_client()
        self.deploy()
        self.user = self.root()
        self.settle(3)
        return Writer(self)

    def test_larger_volumes(self):
        writer = self.begin()
        before = self.pod_ids()
        with writer.step("replace the StatefulSet", 3):
            self.kubectl("delete", "statefulset", self.name, "--cascade=orphan")
            self.upgrade("persistence.size=16Gi", "--wait")
        self.assertEqual(self.pod_ids(), before)

        for ordinal in range(3):
            with writer.step(f"replace volume {ordinal}", 3):
                self.wipe(ordinal)
        self.assertEqual([claim["status"]["capacity"]["storage"] for claim in self.get("pvc")["items"]], ["16Gi"] * 3)
        writer.verify()

    def test_peer_tls(self):
        writer = self.begin()
        domain = f"{self.name}-headless.{self.namespace}.svc.cluster.local"
        tls = "auth.peer.secureTransport=true,auth.peer.existingSecret=peer"
        with writer.step("scale 3 to 1", 1, may_pause=True):
            self.upgrade("replicaCount=1", "--wait")
        with self.assertRaisesRegex(CommandError, f"{self.name}-upgrade"):
            self.upgrade(tls)
        self.assertIn("is a member at http://", self.kubectl("logs", f"job/{self.name}-upgrade"))

        with writer.step("turn TLS on", 1, may_pause=True):
            (member,) = self.call("cluster/member/list")["members"]
            self.call("cluster/member/update", ID=member["ID"], peerURLs=[f"https://{self.name}-0.{domain}:2380"])
            self.upgrade(tls)
            # As with cert-manager, the Secret appears after the hook.
            self.kubectl("create", "secret", "generic", "peer", "--from-file", self.certificate("peer", f"*.{domain}"))
        with writer.step("scale 1 to 3", 3, may_pause=True):
            self.upgrade("replicaCount=3", "--wait")
        self.assertEqual({member["peerURLs"][0].split(":")[0] for member in self.call("cluster/member/list")["members"]}, {"https"})
        self.assert_healthy()
        writer.verify()


class Tls(ReleaseTest):
    scheme = "https"

    def test_members_are_replaced_and_removed(self):
        domain = f"{self.name}-headless.{self.namespace}.svc.cluster.local"
        for name in "server", "peer":
            self.kubectl("create", "secret", "generic", name, "--from-file", self.certificate(name, self.name, f"*.{domain}"))
        self.kubectl("create", "secret", "generic", "login", "--from-literal=word=$(a) b: c")
        self.user = "root:$(a) b: c"
        self.start_client(self.certificate("client", "client"))
        tls = {"secureTransport": True, "enableAuthentication": True}
        rbac = {"existingSecret": "login", "existingSecretPasswordKey": "word"}
        self.deploy(auth={"client": tls | {"existingSecret": "server"}, "peer": tls | {"existingSecret": "peer"}, "rbac": rbac})
        self.settle(3)
        self.assert_healthy()

        client_ip = self.get("pod", "client")["status"]["podIP"]

        def refuses_a_client_as_peer():
            self.assertIn("error", self.attempt("maintenance/status", {}, url=f"https://{self.name}-0.{domain}:2380"))
            lines = self.kubectl("logs", f"{self.name}-0").splitlines()
            return any("rejected connection on peer endpoint" in line and f"{client_ip}:" in line for line in lines)

        until("the peer port refuses a client's certificate", refuses_a_client_as_peer)

        writer = Writer(self)
        with writer.step("delete pod 0 with its volume", 3):
            self.wipe(0)
        with writer.step("scale 3 to 1", 1, may_pause=True):
            self.deploy(replicaCount=1)
        self.assert_healthy()
        writer.verify()


class Rendered(ReleaseTest):
    def issue(self, spec):
        """Stands in for cert-manager."""
        name = spec["secretName"]
        if not (self.directory / name).exists():
            files = self.certificate(name, *spec["dnsNames"])
            keys = {"tls.crt": "cert.pem", "tls.key": "key.pem", "ca.crt": "ca.crt"}
            self.kubectl("create", "secret", "generic", name, *(f"--from-file={key}={files / file}" for key, file in keys.items()))

    def finish_hook(self):
        self.kubectl("wait", "--for=condition=Complete", f"job/{self.name}-upgrade", f"--timeout={TIMEOUT}s")
        self.kubectl("delete", f"job/{self.name}-upgrade")

    def objects(self, *flags, **changes):
        """kubectl converts the YAML, for which Python has no parser of its own."""
        convert = ["label", "--local", "--filename=-", "rendered=true", '--output=jsonpath={@}{"\\n"}']
        return [json.loads(line) for line in self.kubectl(*convert, stdin=self.render(*flags, **changes)).splitlines()]

    def apply_objects(self, objects, *flags):
        for item in objects:
            if item["kind"] == "Certificate":
                self.issue(item["spec"])
        if built_in := [json.dumps(item) for item in objects if item["kind"] != "Certificate"]:
            self.apply("\n".join(built_in), *flags)

    def sync(self, **changes):
        for wave in waves(self.objects(**changes)):
            self.apply_objects(wave)
            if any(item["kind"] == "Job" for item in wave):
                self.finish_hook()

    def test_syncs_and_plain_applies_change_the_size(self):
        self.start_client()
        self.kubectl("create", "secret", "generic", "login", "--from-literal=etcd-root-password=secret")
        self.user = "root:secret"
        self.sync(auth={"peer": {"secureTransport": True}, "rbac": {"existingSecret": "login"}}, certManager={"issuerRef": {"name": "ca"}})
        self.settle(3)
        writer = Writer(self)

        with writer.step("sync 3 to 1", 1, may_pause=True):
            self.sync(replicaCount=1)
        for size in 3, 1:
            with writer.step(f"apply {size}", size, may_pause=True):
                self.apply_objects(self.objects(replicaCount=size), "--selector=app.kubernetes.io/component=upgrade")
                self.finish_hook()
                self.apply_objects(self.objects("--no-hooks"))
        writer.verify()

    def test_a_generated_password_is_never_overwritten(self):
        only_secret = "--show-only=templates/password.yaml"
        for chart in CHART, previous_chart(self.directory):
            self.apply(self.render(only_secret, chart=chart))
            first = self.root()
            for flags in [], ["--server-side", "--force-conflicts"]:
                with self.assertRaisesRegex(CommandError, "field is immutable"):
                    self.apply(self.render(only_secret), *flags)
            self.assertEqual(self.root(), first)
            self.kubectl("delete", "secret", self.name)

        # Helm can keep the password itself, so its Secret stays editable.
        self.assertIn("type: Opaque", self.render(only_secret, "--dry-run=server"))


class LostQuorum(ReleaseTest):
    def test_one_command_recovers(self):
        self.start_client()
        self.deploy()
        self.user = self.root()
        self.settle(3)
        self.put("key", "kept")
        _, before = self.contents()

        self.wipe(0, 1)
        until("all pods run", lambda: [pod["status"]["phase"] for pod in self.pods()] == ["Running"] * 3)
        until("no pod is ready", lambda: not any(self.readiness()))
        with self.assertRaisesRegex(CommandError, "Phase: +Failed"):
            self.helm("test", "store", "--timeout=15s")

        self.kubectl("exec", f"{self.name}-0", "--", "quorate", "cluster", "recover", "--yes")
        self.settle(3)
        self.assertEqual(self.contents()[1], before)
        self.assert_needs_login()


class BackupTest(ReleaseTest):
    def saved_revision(self):
        script = "import sys, urllib.request as web; [print(web.urlopen(url).read().decode()) for url in sys.argv[1:]]"
        urls = [f"http://{pod['status']['podIP']}:2381/metrics" for pod in self.pods()]
        lines = self.kubectl("exec", "client", "--", "python3", "-c", script, *urls).splitlines()
        return max((float(line.split()[1]) for line in lines if line.startswith("quorate_backup_saved_revision ")), default=0)

    def share_claim(self):
        self.create("PersistentVolumeClaim", "backups", {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}})
        self.start_client(claim="backups")
        # On one node the members can share a claim of any storage class.
        node = self.get("node", self.get("pod", "client")["spec"]["nodeName"])["metadata"]["labels"]["kubernetes.io/hostname"]
        self.values["nodeSelector"] = {"kubernetes.io/hostname": node}

    def begin(self, **backup):
        self.share_claim()
        self.deploy(backup={"enabled": True, "existingClaim": "backups"} | backup)
        self.user = self.root()
        self.settle(3)

        # All that follows the first backup has to come from the shipped log.
        until("the first backup is made", self.saved_revision)

    def save(self, key, value):
        """Returns the store's contents, once the write is shipped."""
        self.put(key, value)
        revision, stored = self.contents()
        until("the log is shipped", lambda: self.saved_revision() >= revision)
        return revision, stored

    def check(self, name):
        """Runs the CronJob now. Returns whether it has succeeded, and its log."""
        self.kubectl("create", "job", name, f"--from=cronjob/{self.name}-check")
        end = until("the check ends", lambda: self.get("job", name)["status"].keys() & {"succeeded", "failed"})
        return "succeeded" in end, self.kubectl("logs", f"job/{name}")


class Backups(BackupTest):
    def test_the_store_returns_after_the_loss_of_all_volumes(self):
        self.begin()
        self.call("auth/role/add", name="reader")
        self.call("auth/role/grant", name="reader", perm={"permType": "READ", "key": encode("key")})
        self.call("auth/user/add", name="app", password="secret")
        self.call("auth/user/grant", user="app", role="reader")
        revision, before = self.save("key", "kept")

        self.wipe(0, 1, 2)
        self.settle(3)
        restored, after = self.contents()
        self.assertEqual(after, before)
        self.assertGreater(restored, revision)
        self.assert_needs_login()
        self.user = "app:secret"
        self.assertEqual(self.call("kv/range", key=encode("key"))["kvs"], before)
        self.assertIn("permission denied", self.attempt("kv/put", {"key": encode("key")})["error"])


class Restores(BackupTest):
    def resume(self):
        self.upgrade("restore.from=,restore.to=", "--wait")
        self.upgrade("replicaCount=3", "--wait")
        self.settle(3)

    def test_a_time_is_restored_once(self):
        self.values["persistentVolumeClaimRetentionPolicy"] = {"enabled": True, "whenScaled": "Delete"}
        self.begin(check={"schedule": "@yearly", "maxAge": "10m"})
        _, before = self.save("key", "good")
        time.sleep(2)
        restore = f"replicaCount=1,restore.to={datetime.now(UTC):%FT%TZ}"
        revision, _ = self.save("key", "mistake")

        self.upgrade(restore)
        self.assertEqual((self.pods(), len(self.get("pvc", MEMBERS)["items"])), ([], 3))
        job = self.get("job", f"{self.name}-restore")["metadata"]["uid"]
        self.upgrade("podAnnotations.while=stopped")
        with self.assertRaisesRegex(CommandError, "has to serve first"):
            self.upgrade("restore.to=,replicaCount=3")
        self.resume()
        restored, after = self.contents()
        self.assertEqual(after, before)
        self.assertGreater(restored, revision)
        self.assert_needs_login()
        self.assert_healthy()

        later = self.save("key", "later")
        passed, log = self.check("restored")
        self.assertTrue(passed, log)
        self.assertIn(f"reaches revision {later[0]}", log)
        with self.assertRaisesRegex(CommandError, "was done before"):
            self.upgrade(restore)
        self.helm("rollback", "store", "2")
        until("the members have stopped", lambda: not self.pods())
        self.helm("rollback", "store", "--wait")
        self.settle(3)
        self.assertEqual(self.contents(), later)
        self.assertEqual(self.get("job", f"{self.name}-restore")["metadata"]["uid"], job)

    def test_a_failed_or_cancelled_restore_changes_nothing(self):
        self.begin()
        before = self.save("key", "kept")
        job = f"job/{self.name}-restore"
        with self.assertRaises(CommandError):
            self.upgrade("replicaCount=1,restore.to=2001-01-01T00:00:00Z")
        self.assertIn("has no backup from before", self.kubectl("logs", job))
        self.refuses("the restore has failed", replicaCount=1)

        # This Job cannot start before its Secret exists.
        with self.assertRaises(CommandError):
            self.upgrade("replicaCount=1,restore.from=/backups,restore.to=1,restore.credentialsSecret=late", "--timeout=10s")
        self.refuses("has not ended")
        self.helm("rollback", "store", "1")
        self.kubectl("create", "secret", "generic", "late")
        self.kubectl("wait", "--for=condition=Failed", job, f"--timeout={TIMEOUT}s")
        # The scheduler may take five minutes to retry the pods that the Job has held back.
        self.delete_pods(MEMBERS)
        self.settle(3)
        self.assertEqual(self.contents(), before)

    def printed_remedy(self):
        members = ",".join(f"{self.name}-{ordinal}.{self.name}-headless:2381" for ordinal in range(3))
        try:
            self.kubectl("exec", f"{self.name}-0", "--", "quorate", "status", "--endpoints", members)
        except CommandError as problems:
            return re.search(r"restore\.from=\S+", str(problems))

    def test_the_printed_remedy_undoes_an_empty_start(self):
        self.begin(selfRestore=False, check={"schedule": "@yearly"})
        _, before = self.save("key", "kept")
        self.wipe(0, 1, 2)
        self.settle(3)
        self.assertEqual(self.contents()[1], [])
        self.save("other", "of the empty store")
        passed, log = self.check("two-timelines")
        self.assertFalse(passed, log)

        self.upgrade("replicaCount=1," + until("the status has a remedy", self.printed_remedy)[0])
        self.resume()
        self.assertEqual(self.contents()[1], before)
        self.save("key", "later")
        self.assertTrue(*self.check("one-timeline"))
        self.assert_healthy()

    def test_a_snapshot_of_etcd(self):
        self.share_claim()
        flags = ["--data-dir=/tmp/etcd", "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://127.0.0.1:2379"]
        self.create("Pod", "etcd", {"containers": [{"name": "etcd", "image": ETCD_IMAGE, "command": ["etcd", *flags]}]})
        self.deploy(auth={"rbac": {"create": False}})
        self.settle(3)
        self.put("other", "replaced")

        self.kubectl("wait", "--for=condition=Ready", "pod/etcd", f"--timeout={TIMEOUT}s")
        etcd = f"http://{self.get('pod', 'etcd')['status']['podIP']}:2379"
        self.read("kv/put", url=etcd, key=encode("key"), value=encode("from etcd"))
        self.kubectl("exec", "client", "--", "python3", "/client/gateway.py", json.dumps(["snapshot", etcd, "/backups/etcd.db"]))
        self.upgrade("replicaCount=1,restore.existingClaim=backups,restore.from=/restore/etcd.db")
        self.resume()
        self.assertEqual(self.contents()[1], self.contents(url=etcd)[1])
        self.assert_healthy()

    def test_a_staging_copy_leaves_production_alone(self):
        self.kubectl("create", "secret", "generic", "key", f"--from-literal=key={BACKUP_KEY}")
        self.begin(keySecret="key", check={"schedule": "@yearly"})
        _, before = self.save("key", "copied")
        values = image_values(IMAGE) | {"replicaCount": 1, "nodeSelector": self.values["nodeSelector"]}
        self.helm("install", "staging", CHART, "--wait", "--values=-", stdin=json.dumps(values))
        self.upgrade("restore.existingClaim=backups,restore.keySecret=key,restore.from=/restore,restore.to=latest", release="staging")
        self.put("key", "production")
        self.upgrade("restore.from=,restore.to=,auth.rbac.resetPassword=true", "--wait", release="staging")

        self.name = "staging-quorate"
        self.user = self.root()
        self.assertEqual(self.contents()[1], before)
        self.put("key", "staging")
        self.assertIn("Healthy", self.helm("test", "staging", "--logs"))

        del self.name
        self.user = self.root()
        self.assertEqual(self.contents()[1][0]["value"], encode("production"))
        self.assertTrue(*self.check("production"))
        self.assert_healthy()


class Bitnami(ReleaseTest):
    name = "store-etcd"

    def install_etcd(self):
        self.helm("install", "store", HERE / "bitnami", f"--set=image={ETCD_IMAGE}", "--wait")

    def state(self):
        members = self.read("cluster/member/list")["members"]
        return self.contents(), self.contents(revision=3), {member["name"]: member["ID"] for member in members}

    def test_volumes_are_taken_over_and_given_back(self):
        self.start_client()
        self.install_etcd()
        self.contents()
        self.call("auth/user/add", name="root", password=self.root().removeprefix("root:"))
        self.call("auth/user/grant", user="root", role="root")
        self.call("auth/enable")
        self.user = self.root()
        # These are retried, because a member of etcd can refuse a token that another has just issued.
        for number in range(5):
            self.read("kv/put", key=encode(f"key/{number % 3}"), value=encode(f"from etcd {number}"))
        self.read("kv/deleterange", key=encode("key/1"))
        before = self.state()

        self.refuses("delete statefulset store-etcd", nameOverride="etcd")
        self.kubectl("delete", "statefulset", self.name, "--cascade=foreground")
        self.refuses("set fullnameOverride=store-etcd")
        self.deploy(nameOverride="etcd")
        self.settle(3)
        self.assertEqual(self.state(), before)
        self.assertEqual(self.root(), self.user)
        self.assert_needs_login()

        # A member that etcd never knew goes back too.
        self.wipe(1)
        self.settle(3)
        self.put("key/0", "from quorate")
        before = self.state()

        # The export can be repeated, as after a failure on one of the volumes.
        for _ in range(2):
            self.deploy(exportToEtcd=True)
        self.helm("rollback", "store", "1", "--wait")
        self.assertEqual(self.get("pod", "store-etcd-0")["spec"]["containers"][0]["name"], "etcd")
        self.assertEqual(self.state(), before)
        self.assert_needs_login()
        self.read("kv/put", key=encode("key/0"), value=encode("from etcd again"))

    def test_a_removed_member_joins_after_the_takeover(self):
        self.start_client()
        self.install_etcd()
        self.read("kv/put", key=encode("key"), value=encode("kept"))
        before = self.contents()
        (last,) = (member for member in self.read("cluster/member/list")["members"] if member["name"] == f"{self.name}-2")
        self.read("cluster/member/remove", url=f"http://{self.name}-0.{self.name}-headless:2379", ID=last["ID"])

        self.kubectl("delete", "statefulset", self.name, "--cascade=foreground")
        self.deploy(nameOverride="etcd", auth={"rbac": {"create": False}})
        self.settle(3)
        self.assertEqual(self.contents(), before)
        self.assert_healthy()


class Parents(ReleaseTest):
    name = "store-etcd"

    def serves(self, parent, **changes):
        self.start_client()
        self.deploy(f"--values={HERE}/parents/{parent}.yaml", nameOverride="etcd", **changes)
        self.settle(3)
        self.put("key", parent)
        self.assertEqual(self.contents()[1][0]["value"], encode(parent))

    def test_mayastor(self):
        # Its storage class comes with the parent chart.
        self.serves("mayastor", persistence={"storageClass": ""})

    def test_apisix(self):
        self.serves("apisix")

    def test_milvus(self):
        self.serves("milvus")
