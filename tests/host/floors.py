#!/usr/bin/env python3
"""Prints a table for the host in the current directory, which pins each dependency of quorate to the oldest version allowed."""

import subprocess
import tomllib
from pathlib import Path

manifest = tomllib.loads((Path(__file__).resolve().parents[2] / "Cargo.toml").read_text())
tree = ["cargo", "tree", "--quiet", "--package=quorate", "--depth=1", "--edges=normal,build", "--prefix=none"]
enabled = {line.split()[0] for line in subprocess.check_output(tree, text=True).splitlines()}
# `cargo tree` has locked the newest versions.
Path("Cargo.lock").unlink()

# No target matches, so these only constrain the resolver.
print("[target.'cfg(any())'.dependencies]")
for name, entry in (manifest["dependencies"] | manifest["build-dependencies"]).items():
    if name in enabled:
        version = (entry if isinstance(entry, str) else entry["version"]).removeprefix("=")
        floor = version + ".0" * (2 - version.count("."))
        print(f'{name} = {{ version = "={floor}", default-features = false }}')
