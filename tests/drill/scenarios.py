"""Runs the guide's sections and the slips in parallel, each in namespaces of its own. Start it with `manual`."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from chapters import chapters
from guide import PATH, Guide
from machines import Network
from procedures import procedures
from slips import slips

SCENARIO_TIMEOUT = 420
ISOLATED = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]


def scenarios(guide):
    found = {f"guide/{name}": play for name, play in chapters()}
    for procedure in procedures(guide):
        title = f"{procedure.mode.MODE}/{procedure.name}"
        found |= {f"guide/{title}/{backups}": partial(procedure.follow, backups=backups) for backups in procedure.backups}
        found |= {f"slip/{title}/{name}": variant.stumble for name, variant in slips(procedure)}
    return dict(sorted(found.items()))


def play_inside(play, binary, home, guide):
    assert os.getpid() == 1, "a scenario needs its own namespaces"
    network = Network(binary, home, guide)

    def finish(error=None):
        if error:
            traceback.print_exception(error)
        failure = error and (str(error) or traceback.extract_tb(error.__traceback__)[-1].line)
        (home / "result.json").write_text(json.dumps({"failure": failure, "sources": list(network.sources), "remedies": network.remedies}))
        # The end of the namespace's first process ends all others.
        os._exit(0)

    # A load that has failed would check nothing.
    threading.excepthook = lambda thread: finish(thread.exc_value)
    sys.excepthook = lambda _kind, error, _trace: finish(error)
    play(network)
    finish()


def play_isolated(args, root, name):
    home = root / name.replace("/", ".")
    home.mkdir()
    began = time.monotonic()
    command = [*ISOLATED, sys.executable, "-B", "-u", __file__, args.binary, name, "--guide", args.guide, "--inside", home]
    with (home / "transcript").open("w") as transcript:
        try:
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=transcript, stderr=transcript, timeout=SCENARIO_TIMEOUT, check=True)
            result = json.loads((home / "result.json").read_text())
        except subprocess.SubprocessError as error:
            result = {"failure": f"the scenario has not finished: {type(error).__name__}", "sources": [], "remedies": []}

    failure = result["failure"]
    reason = f"       {' '.join(failure.split())[:500]}\n" if failure else ""
    print(f"{'FAILED' if failure else 'ok':6} {name} ({time.monotonic() - began:.0f} s)\n{reason}", end="")
    if not args.keep:
        # Data directories reserve much space, so only the logs of a failure stay.
        for directory in [path for path in home.iterdir() if path.is_dir()] if failure else [home]:
            shutil.rmtree(directory)
    return result


def report(guide, results, has_whole_guide):
    """Prints the counts. Returns whether all is well."""
    sources = {tuple(source) for name, result in results.items() if name.startswith("guide/") for source in result["sources"]}
    missed = guide.missed(sources)
    unlisted = missed if has_whole_guide else []
    for command in unlisted:
        print(f"FAILED `{command}` in {command.source[0]!r} is neither run, nor listed in NOT_RUN")

    total = len(guide.all_commands())
    due = len(guide.to_run())
    print(f"commands of the guide: {total}, of which {due - len(missed)} were run, and {total - due} are listed with a reason")
    print(f"printed commands that were run: {sum(len(result['remedies']) for result in results.values())}")
    for prefix, title in ("guide/", "scenarios without a slip"), ("slip/", "slips"):
        failures = [bool(result["failure"]) for name, result in results.items() if name.startswith(prefix)]
        print(f"{title}: {len(failures)}, of which {sum(failures)} failed")
    return not unlisted and not any(result["failure"] for result in results.values())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.realpath)
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of scenarios, with wildcards, such as 'slip/nodes/*'")
    parser.add_argument("--list", action="store_true", help="only print the names")
    parser.add_argument("--jobs", type=int, default=8, help="scenarios that run at once")
    parser.add_argument("--guide", type=Path, default=PATH, help="another version of the guide")
    parser.add_argument("--keep", action="store_true", help="keep all logs and data directories")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_intermixed_args()

    guide = Guide(args.guide)
    known = scenarios(guide)
    for pattern in args.patterns:
        if not any(fnmatch(name, pattern) for name in known):
            parser.error(f"no scenario matches {pattern!r}")
    names = [name for name in known if any(fnmatch(name, pattern) for pattern in args.patterns)]
    if args.list:
        print("\n".join(names))
        return
    if args.inside:
        play_inside(known[names[0]], args.binary, args.inside, guide)

    root = Path(tempfile.mkdtemp(prefix="manual-"))
    print(f"{len(names)} scenarios; the transcripts and logs of failures are in {root}")
    with ThreadPoolExecutor(args.jobs) as pool:
        results = dict(zip(names, pool.map(partial(play_isolated, args, root), names), strict=True))
    if not report(guide, results, all(name in names for name in known if name.startswith("guide/"))):
        sys.exit(1)
    if not args.keep:
        root.rmdir()


if __name__ == "__main__":
    main()
