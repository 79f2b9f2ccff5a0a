"""The package, from its installation to its purge, in a fresh Debian."""

import shutil

from common import WORK, Case, artefact, run
from test_systemd import setting

ROOT = WORK / "debian"


def inside(*command):
    return run("chroot", ROOT, *command, env={"PATH": "/usr/sbin:/usr/bin"})


class Package(Case):
    def serve(self):
        """Runs the unit's command, with its user and its variables."""
        (user,), (file,), (command,) = map(setting, ["User", "EnvironmentFile", "ExecStart"])
        script = f"set -a; . {file.lstrip('-')}; exec setpriv --reuid={user} --regid={user} --clear-groups {command}"
        return self.start("chroot", ROOT, "sh", "-ec", script, env=dict(line.split("=", 1) for line in setting("Environment")))

    def test_it_serves_and_the_data_outlive_it(self):
        shutil.copy(artefact(".deb"), ROOT / "quorate.deb")
        run("mount", "-t", "proc", "proc", ROOT / "proc")
        inside("dpkg", "--install", "/quorate.deb")
        self.assertEqual(inside("dpkg", "--verify", "quorate"), "")
        modes = inside("stat", "--format=%U %a", "/var/lib/quorate", "/etc/default/quorate", "/usr/bin/quorate")
        self.assertEqual(modes.splitlines(), ["quorate 700", "root 600", "root 755"])
        self.assertIn("quorate Version", inside("etcd", "--version"))
        self.assertEqual(list(ROOT.glob("etc/systemd/system/*/quorate.service")), [])

        with (ROOT / "etc/default/quorate").open("a") as file:
            print("ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2479", file=file)
        # An upgrade keeps the setting.
        inside("dpkg", "--install", "/quorate.deb")
        member = self.serve()
        self.write("--endpoints=127.0.0.1:2479")
        self.stop(member)

        inside("dpkg", "--purge", "quorate")
        self.assertFalse((ROOT / "usr/bin/etcd").is_symlink())
        self.assertEqual(inside("find", "/etc", "/usr", "/lib/", "-name", "*quorate*"), "")
        inside("dpkg", "--install", "/quorate.deb")
        self.serve()
        self.read()
