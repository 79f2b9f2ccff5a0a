"""Derives from a procedure all its variants with one slip. No rule here knows a particular procedure."""

from dataclasses import replace

from guide import Command
from procedures import Step


def second_disaster(fleet, _machines):
    """The first machine with data loses its disk. It is the one that the procedures rely on."""
    fleet.lose([machine for machine in fleet.remaining() if machine.has_data()][:1] or fleet.remaining()[:1])


def of_step(step):
    """Yields the name of each slip, and the steps that take this one's place."""
    yield "left-out", []
    if len(step.on) > 1:
        yield "on-one-machine", [replace(step, on=step.on[:1])]

    # To stop a stopped process, or to start a running one, does nothing.
    if not isinstance(step.action, Command):
        return
    yield "repeated", [step, step]
    if len(step.on) > 1:
        yield "repeated-on-one-machine", [step, replace(step, on=step.on[:1])]
    for name, text in step.action.settings().items():
        yield f"without-{name.lstrip('-')}", [replace(step, action=step.action.without(name))]
        if "," in text:
            yield f"with-one-in-{name.lstrip('-')}", [replace(step, action=step.action.replace(text, text.split(",")[0]))]


def slips(procedure):
    """Yields the name and the procedure of each variant."""
    steps = procedure.steps
    for at, step in enumerate(steps):
        if step.shows is not None:
            continue
        before, after = steps[:at], steps[at + 1 :]
        for name, instead in of_step(step):
            yield f"{step.name}-{name}", replace(procedure, steps=before + instead + after)
        if isinstance(step.action, Command):
            looks = [earlier for earlier in before if earlier.shows is not None]
            yield f"{step.name}-while-serving", replace(procedure, disaster=None, steps=[*looks, step])
        if after or len(steps) == 1:
            yield f"{step.name}-then-disaster", replace(procedure, steps=[*before, step, Step("disaster", second_disaster)])

    # The fleet grows before the work that the guide leaves for later, such as a new `JOIN`.
    if procedure.later:
        add = Step("add", lambda fleet, _machines: fleet.start([fleet.new_machine()]))
        yield "then-new-machine", replace(procedure, steps=[*steps, add])

    # The operator takes the trouble of one machine for that of the cluster.
    local = [replace(step, on=(1,)) for step in steps if 1 in step.on]
    if local and len(steps) > 1:
        yield "all-on-one-machine-while-serving", replace(procedure, disaster=None, steps=local)
