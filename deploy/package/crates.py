"""Prints what a binary is made of: `crates.py sbom|copyright BINARY VERSION TARGET FEATURES`.

The list is that of `cargo tree`. Cargo.lock and `cargo metadata`, which scanners read, also have what only tests and other features use.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import time
import tomllib
import uuid
from collections import defaultdict
from pathlib import Path
from urllib.parse import quote

CHECKOUT = Path(__file__).resolve().parents[2]
NOTICE_FILE = re.compile(r"licen[cs]e|copying|copyright|notice", re.IGNORECASE)
MUSL_NOTICE = Path("/usr/share/doc/musl/copyright")


def cargo(*args):
    done = subprocess.run(["cargo", *args, "--locked", "--quiet", "--color=never"], cwd=CHECKOUT, stdout=subprocess.PIPE, encoding="utf-8")
    if done.returncode:
        sys.exit(done.returncode)
    return done.stdout


def by_crate(packages):
    return {(package["name"], package["version"]): package for package in packages}


def purl(crate):
    return f"pkg:cargo/{crate[0]}@{quote(crate[1])}"


class Build:
    """A binary and its crates, each as (name, version)."""

    def __init__(self, binary, version, target, features):
        self.binary, self.root, self.target, self.features = Path(binary), ("quorate", version), target, features
        metadata = cargo("metadata", "--format-version=1", "--filter-platform", target, "-F", features)
        self.packages = by_crate(json.loads(metadata)["packages"])
        if self.root not in self.packages:
            sys.exit(f"{binary} has version {version}: it was not built from this checkout")
        self.linked = self.tree("normal,no-proc-macro")
        # What the toolchain links in, with its licence.
        self.runtime = {"rust-std": "MIT OR Apache-2.0"}
        if target.endswith("musl"):
            self.runtime |= {"musl": "MIT", "llvm-libunwind": "Apache-2.0 WITH LLVM-exception"}

    def tree(self, edges):
        """The direct dependencies of each crate."""
        graph, path = {}, []
        lines = cargo("tree", "--prefix=depth", "--edges", edges, "--target", self.target, "-F", self.features)
        for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", lines, re.MULTILINE):
            path[int(depth) :] = [(name, version)]
            graph.setdefault(path[-1], set())
            if len(path) > 1:
                graph[path[-2]].add(path[-1])
        return graph

    def licence(self, crate):
        """An SPDX expression. Old crates write a slash for OR."""
        declared = self.packages[crate]["license"] or sys.exit(f"{purl(crate)} declares no licence")
        return re.sub(r"\s*/\s*", " OR ", declared)


def sbom(build):
    locked = by_crate(tomllib.loads((CHECKOUT / "Cargo.lock").read_text())["package"])
    graph = build.tree("normal,build")
    digest = hashlib.sha256(build.binary.read_bytes()).hexdigest()

    def library(reference, name, licence):
        return {"type": "library", "bom-ref": reference, "name": name, "scope": "required", "licenses": [{"expression": licence}]}

    def component(crate):
        entry = library(purl(crate), crate[0], build.licence(crate)) | {"version": crate[1], "purl": purl(crate)}
        if crate not in build.linked:
            entry["scope"] = "excluded"
        if checksum := digest if crate == build.root else locked[crate].get("checksum"):
            entry["hashes"] = [{"alg": "SHA-256", "content": checksum}]
        if repository := build.packages[crate]["repository"]:
            entry["externalReferences"] = [{"type": "vcs", "url": repository}]
        return entry

    runtime = {name: library(name, name, licence) for name, licence in build.runtime.items()}
    comments = subprocess.check_output(["readelf", "--string-dump=.comment", build.binary], text=True)
    if compiler := re.search(r"rustc version (\S+)", comments):
        runtime["rust-std"]["version"] = compiler[1]
    dependencies = {purl(crate): sorted(map(purl, graph[crate])) for crate in sorted(graph)}
    dependencies[purl(build.root)].extend(runtime)
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "timestamp": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))),
            "component": component(build.root) | {"type": "application"},
            "properties": [{"name": "quorate:target", "value": build.target}, {"name": "quorate:features", "value": build.features}],
        },
        "components": [component(crate) for crate in sorted(graph) if crate != build.root] + list(runtime.values()),
        "dependencies": [{"ref": reference, "dependsOn": needed} for reference, needed in dependencies.items()],
    }
    document["serialNumber"] = uuid.uuid5(uuid.NAMESPACE_OID, json.dumps(document)).urn
    print(json.dumps(document, indent=2))


def notices(build):
    print("quorate is licensed under Apache-2.0. The binary has these parts; the notices that they come with follow the list.\n")
    holders = defaultdict(list)
    for crate in [build.root, *sorted(build.linked.keys() - {build.root})]:
        package = build.packages[crate]
        print(f"{' '.join(crate)}: {build.licence(crate)}", *package["authors"], sep="; ")
        source = Path(package["manifest_path"]).parent
        # Crates have notices in subdirectories for code that they took over.
        for file in sorted(source.glob("*" if crate == build.root else "**/*")):
            if NOTICE_FILE.match(file.name) and file.suffix != ".rs" and file.is_file():
                holders[file.read_text("utf-8", "replace").strip()].append(" ".join(crate))
    for name, licence in build.runtime.items():
        print(f"{name}: {licence}")
    if "musl" in build.runtime:
        if not MUSL_NOTICE.exists():
            sys.exit(f"{MUSL_NOTICE} is missing; Debian has it in the package musl")
        holders[MUSL_NOTICE.read_text("utf-8").strip()].append("musl")
    for text, names in holders.items():
        print("", "=" * 80, *dict.fromkeys(names), "", text, sep="\n")


if __name__ == "__main__":
    sys.stdout.reconfigure(encoding="utf-8")
    {"sbom": sbom, "copyright": notices}[sys.argv[1]](Build(*sys.argv[2:]))
