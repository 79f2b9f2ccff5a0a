"""The commands and settings in the text of docs/guide.md, and the tests' deviations from that text."""

import dataclasses
import re
import shlex
from pathlib import Path

PATH = Path(__file__).parents[2] / "docs/guide.md"

# All text that the tests replace. A value in braces is supplied to `Command.fill`; without one the text stays.
SUBSTITUTIONS = {
    # Placeholders and examples.
    "THE-SECRET": "{token}",
    "ID-OF-C": "{member_id}",
    "4711": "{revision}",
    "2026-11-23T14:30:00Z": "{time}",
    "--keep NAME": "--keep {side}",
    # "With their own names and addresses."
    "--name a": "--name {name}",
    "-urls http://10.0.0.1:": "-urls http://{address}:",
    "add c --peer-urls http://10.0.0.3:": "add {name} --peer-urls http://{address}:",
    "rack-1": "rack-{number}",
    # Intervals. The watch of the backup store shrinks with the first, from 45 s to 4.5 s.
    "KV_BACKUP_CONTINUOUS=5s": "KV_BACKUP_CONTINUOUS=0.1s",
    "--backup-continuous 5s": "--backup-continuous 0.1s",
    "0 */12 * * *": "@every {backup_interval}",
    "--max-age 10m": "--max-age {max_age}",
}

# The beginnings of the commands that no scenario runs, with the reasons.
NOT_RUN = {
    "cargo install": "it builds the binary under test",
    "helm ": "it needs Kubernetes; tests/chart/run runs the chart",
    "kubectl ": "the same",
    "etcdctl alarm disarm": "the guide names it as unnecessary",
    "etcdctl make-mirror": "its steps are in docs/recovery.md, which tests/binary/docs.rs runs",
    "quorate export": "its steps are in docs/migration.md, which tests/binary/docs.rs runs",
}

IS_COMMAND = re.compile(r"(\w+=\S+ )*(quorate|etcdctl|helm|kubectl|cargo) [a-z-]")


def quoted(prose):
    """Returns the texts between backticks."""
    return [" ".join(text.split()) for text in re.findall(r"`([^`]+)`", prose)]


@dataclasses.dataclass(frozen=True)
class Command:
    """A command line, or some flags or variables."""

    text: str
    # The section and the original text, if it is from the guide.
    source: tuple = ()
    shown: str = ""

    def __add__(self, words):
        return dataclasses.replace(self, text=f"{self.text} {words}")

    def __str__(self):
        return self.text

    def replace(self, old, new):
        assert old in self.text, f"`{self}` lacks {old!r}"
        return dataclasses.replace(self, text=self.text.replace(old, str(new)))

    def fill(self, **values):
        text = self.text
        for old, new in SUBSTITUTIONS.items():
            if all(name in values for name in re.findall(r"{(\w+)}", new)):
                text = text.replace(old, new.format(**values))
        return dataclasses.replace(self, text=text)

    def settings(self):
        """Returns the text of each flag and variable, with its value, by name."""
        value = r'(?:"[^"]*"|[^-\s]\S*)'
        found = re.finditer(rf"(?<!\S)(?:(--[a-z-]+)(?:[ =]{value})?|([A-Z_]+)={value})", self.text)
        return {match[1] or match[2]: match[0] for match in found}

    def without(self, *names):
        command = self
        for name, text in self.settings().items():
            if name in names:
                command = command.replace(text, "")
        return command

    def variables(self):
        return dict(word.split("=", 1) for word in shlex.split(self.text) if re.match(r"[A-Z_]+=", word))

    def arguments(self):
        return shlex.split(self.text)[1:]

    def shows(self, output):
        """Whether the output is as in the guide, where `...` is any lines, and numbers and sizes are examples."""
        pattern = ""
        for line in self.shown.splitlines():
            parts = re.split(r"\d[\d.]*(?: GiB)?|(?<=Reported by )\w+", line)
            pattern += r"(.*\n)*" if line == "..." else ".+".join(map(re.escape, parts)) + r"\n"
        return not pattern or bool(re.fullmatch(pattern, output))


class Guide:
    def __init__(self, path=PATH):
        # The lines after a prompt; and the blocks of settings and the code within sentences.
        self.commands = []
        self.phrases = []
        _, *parts = re.split(r"^#+ (.+)\n", path.read_text(), flags=re.MULTILINE)
        for section, text in zip(parts[::2], parts[1::2], strict=True):
            self.read_section(section, text)
        self.store = self.phrase("Turn on continuous backups", "KV_BACKUP_STORE=").variables()["KV_BACKUP_STORE"]

    def read_section(self, section, text):
        parts = text.split("```")
        phrases = []
        for block in parts[1::2]:
            language, body = re.sub(r"\\\n *", "", block).split("\n", 1)
            settings, *prompts = re.split(r"^\$ ", body, flags=re.MULTILINE)
            if language == "text" and settings:
                phrases.append(" ".join(settings.split()))
            for prompt in prompts:
                line, shown = prompt.split("\n", 1)
                self.commands.append(Command(line, (section, line), shown))
        self.phrases += [Command(phrase, (section, phrase)) for phrase in phrases + quoted("".join(parts[::2]))]

    def section(self, title):
        return [command for command in self.commands if command.source[0] == title]

    def command(self, section, fragment):
        """Returns the section's first command that contains the fragment."""
        return find(self.commands, section, fragment)

    def phrase(self, section, fragment):
        return find(self.phrases, section, fragment)

    def all_commands(self):
        return list(dict.fromkeys(self.commands + [phrase for phrase in self.phrases if IS_COMMAND.match(phrase.text)]))

    def to_run(self):
        commands = self.all_commands()
        for start in NOT_RUN:
            assert any(command.text.startswith(start) for command in commands), f"the guide has no `{start}`: remove it from NOT_RUN"
        return [command for command in commands if not command.text.startswith(tuple(NOT_RUN))]

    def missed(self, sources):
        """Returns the commands that were not run. A sentence may name a command that another section has in full."""

        def is_mention(command):
            return command not in self.commands and any(command.text in text for _, text in sources)

        return [command for command in self.to_run() if command.source not in sources and not is_mention(command)]


def find(candidates, section, fragment):
    found = [candidate for candidate in candidates if candidate.source[0] == section and fragment in candidate.text]
    assert found, f"the guide's section {section!r} lacks {fragment!r}"
    return found[0]
