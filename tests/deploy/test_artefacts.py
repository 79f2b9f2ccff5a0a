"""The binary, the image, the bill of materials, and the files that the package has for people."""

import hashlib
import importlib.resources
import json
import os
import re

import jsonschema
import yaml
from common import BINARY, DEPLOY, DIST, IMAGE, WORK, Case, artefact, attempt, run
from referencing import Registry, Resource

IS_STATIC = "INTERP" not in run("readelf", "--program-headers", BINARY)


class Binary(Case):
    def test_the_symbols_are_beside_it(self):
        self.assertNotRegex(run("readelf", "--sections", "--wide", BINARY), r" \.symtab| \.debug_(info|line)")
        self.assertIn("quorate.debug", run("readelf", "--string-dump=.gnu_debuglink", BINARY))
        self.assertIn(".symtab", run("readelf", "--sections", DIST / "quorate.debug"))

    def test_the_archive_has_it_with_symbols_and_licences(self):
        archive = run(DEPLOY / "package/archive", BINARY, self.new_dir()).strip()
        run("tar", "--extract", "--strip-components=1", "--file", archive, "--directory", self.dir)
        self.assertEqual(run(self.dir / "quorate", "--version"), run(BINARY, "--version"))
        run("cmp", self.dir / "quorate.debug", DIST / "quorate.debug")
        self.assertIn("\nopenraft ", (self.dir / "copyright").read_text("utf-8"))

    def test_wrong_files_are_refused(self):
        cases = [("deb", __file__, "not a binary"), ("sbom", "/bin/true", "not quorate"), ("split", BINARY, "stripped already")]
        if not IS_STATIC:
            cases.append(("image", BINARY, "linked dynamically"))
        for command, file, reason in cases:
            done = attempt(DEPLOY / "package" / command, file, self.dir)
            self.assertIn(reason, done.stderr)
            self.assertEqual((done.returncode, list(self.dir.iterdir())), (1, []))


class Image(Case):
    root = IMAGE / "rootfs"

    def test_it_has_nothing_else(self):
        files = ["/usr/bin/quorate", "/usr/share/doc/quorate/copyright", "/etc/passwd", "/etc/group", "/etc/ssl/certs/ca-certificates.crt"]
        files += ["/usr/bin/etcd", "/usr/local/bin/etcd"]
        libraries = [] if IS_STATIC else re.findall(r"/\S+", run("ldd", BINARY))
        self.assertCountEqual(run("find", self.root, "!", "-type", "d", "-printf", "/%P ").split(), files + libraries)
        self.assertEqual(run("find", self.root, "!", "-uid", "0", "-printf", "/%P"), "/var/lib/quorate")

    def test_it_needs_no_library(self):
        if not IS_STATIC:
            self.skipTest("the binary is linked dynamically, so this image has its libraries")
        self.assertNotIn("NEEDED", run("readelf", "--dynamic", self.root / "usr/bin/quorate"))

    def new_container(self):
        """Returns the image's entry point, and the prefix that runs a command in a copy of the image."""
        process = json.loads((IMAGE / "config.json").read_text())["process"]
        self.assertEqual((process["user"]["uid"], process["user"]["gid"]), (65532, 65532))
        run("cp", "--archive", "--link", f"{self.root}/.", self.dir)
        (self.dir / "proc").mkdir()
        container = ["unshare", "--mount-proc", f"--root={self.dir}", f"--wd={process['cwd']}", "--setuid=65532", "--setgid=65532"]
        return process["args"], container

    def test_it_serves_without_root(self):
        entry_point, container = self.new_container()
        for command in entry_point, ["etcd"], ["/usr/local/bin/etcd"]:
            member = self.start(*container, *command, env={"PATH": "/usr/bin"})
            self.write()
            self.stop(member)

    def test_it_runs_the_compose_example(self):
        entry_point, container = self.new_container()
        service = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["store"]
        form, *check = service["healthcheck"]["test"]
        self.assertEqual(form, "CMD")

        def is_healthy():
            return attempt(*container, *check, env={"PATH": "/usr/bin"}).returncode == 0

        member = self.start(*container, *entry_point, *service["command"], env={"PATH": "/usr/bin"})
        self.until("the health check passes", is_healthy)
        self.write()
        self.stop(member)
        self.assertFalse(is_healthy())

        (volume,) = service["volumes"]
        self.assertTrue((self.dir / volume.split(":/")[1] / "member").is_dir())


class BillOfMaterials(Case):
    document = json.loads(artefact(".cdx.json").read_text())

    def test_it_fits_the_schema(self):
        def schema(name):
            return json.loads((importlib.resources.files("cyclonedx") / "schema/_res" / name.split("/")[-1]).read_text("utf-8"))

        registry = Registry(retrieve=lambda name: Resource.from_contents(schema(name)))
        validator = jsonschema.Draft7Validator(schema("bom-1.6.SNAPSHOT.schema.json"), registry=registry)
        validator.validate(self.document)
        self.assertFalse(validator.is_valid(self.document | {"components": [{"name": "without a type"}]}))

    def test_it_describes_the_binary(self):
        root, components = self.document["metadata"]["component"], self.document["components"]
        self.assertEqual(root["hashes"][0]["content"], hashlib.sha256(BINARY.read_bytes()).hexdigest())
        scopes = {component["name"]: component["scope"] for component in components}
        self.assertEqual([scopes.get(name) for name in ("openraft", "protox", "proptest")], ["required", "excluded", None])
        self.assertEqual("musl" in scopes, IS_STATIC)
        needed = {reference for entry in self.document["dependencies"] for reference in entry["dependsOn"]}
        self.assertEqual(needed, {component["bom-ref"] for component in components})

    def test_it_has_each_crate_that_the_binary_names(self):
        if not IS_STATIC:
            self.skipTest("a build for tests may have other features than the one that is distributed")
        # The messages of panics have the paths of their sources.
        named = {name.decode() for name in re.findall(rb"/registry/src/[\w.-]+/([\w.+-]+)/src/", BINARY.read_bytes())}
        linked = {f"{part['name']}-{part.get('version')}" for part in self.document["components"] if part["scope"] == "required"}
        self.assertGreater(len(named), 20)
        self.assertEqual(named - linked, set())


class Help(Case):
    share = WORK / "unpacked/usr/share"

    @classmethod
    def setUpClass(cls):
        run("dpkg-deb", "--extract", artefact(".deb"), WORK / "unpacked")

    def completes(self, complete):
        for line, word in [("quorate emb", "embed"), ("quorate --data-d", "--data-dir"), ("quorate backup sa", "save")]:
            self.assertEqual([offer.split()[0].rstrip("=") for offer in complete(line).splitlines()], [word], line)

    def test_bash_completes(self):
        script = r"""
            source /usr/share/bash-completion/bash_completion
            source "$0"
            COMP_LINE=$1 COMP_POINT=${#1} COMP_WORDS=($1)
            COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            [[ $(complete -p quorate) =~ -F\ ([^ ]+) ]] || exit 1
            "${BASH_REMATCH[1]}" quorate "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"
            printf '%s\n' "${COMPREPLY[@]}"
        """
        self.completes(lambda line: run("bash", "-c", script, self.share / "bash-completion/completions/quorate", line, cwd=self.dir))

    def test_fish_completes(self):
        file = self.share / "fish/vendor_completions.d/quorate.fish"
        env = {"PATH": os.environ["PATH"], "HOME": self.new_dir()}
        run("fish", "--no-execute", file, env=env)
        self.completes(lambda line: run("fish", "-c", "source $argv[1]; complete -C $argv[2]", file, line, cwd=self.dir, env=env))

    def test_zsh_reads_its_completions(self):
        file = self.share / "zsh/vendor-completions/_quorate"
        self.assertTrue(file.read_text().startswith("#compdef quorate"))
        run("zsh", "-n", file)

    def test_the_man_page_has_every_flag(self):
        env = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", "MANWIDTH": "120"}
        page = attempt("man", "--warnings", "--no-hyphenation", "--manpath", self.share / "man", "quorate", env=env)
        self.assertEqual((page.returncode, page.stderr), (0, ""))
        self.assertIn("quorate - ", run("lexgrog", self.share / "man/man1/quorate.1.gz"))
        flags = re.findall(r"^      (--[\w-]+)", run(BINARY, "--help"), re.MULTILINE)
        self.assertIn("--data-dir", flags)
        self.assertEqual([flag for flag in flags if flag not in page.stdout], [])

    def test_the_copyright_file_has_the_notices(self):
        text = (self.share / "doc/quorate/copyright").read_text("utf-8")
        self.assertEqual([part for part in ("Apache License", "\nopenraft ", "Tokio Contributors") if part not in text], [])
