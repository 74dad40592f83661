"""Reads and runs the scenarios: scripts that name each step of a race, and what its programs must see.

A seed stops reaching its race when the code changes. A script holds the race open itself:

    for HOST in m1 c1                   each scenario of the file runs with each value of $HOST
    start reader on $HOST as 1000       the steps above the first title begin each scenario
    start admin on m2 as 0

    == a removed file cannot be opened  a title, which begins a scenario on a new cluster
    reader: stat files/u/f              this step must succeed
    hold $HOST notifications
    admin: unlink files/u/f
    reader: cat files/u/f -> ENOENT     this one must have that result; `or` separates several

`steps.py` has the steps. A `for` below a title holds for that scenario alone, and `#` begins a comment. The
hosts are the members m1 and m2, and the client c1, which first connects to m1.
"""

from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from string import Template
from typing import NamedTuple

from tests.support.model import runs
from tests.support.model.daemons import Cluster
from tests.support.model.steps import ScriptedWorld, Steps
from tests.support.model.world import VISIBLE, Broken, Plan

DIRECTORY = Path(__file__).resolve().parents[2] / "coherence" / "scenarios"
_DELAY_S = 0.001  # of each message and notification


class Line(NamedTuple):
    place: str
    text: str


class Scenario(NamedTuple):
    name: str
    lines: list[Line]


def read_all() -> Iterator[Scenario]:
    for path in sorted(DIRECTORY.rglob("*.txt")):
        name = path.relative_to(DIRECTORY)
        sections = [Scenario("", [])]
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if line.startswith("== "):
                sections.append(Scenario(f"{name}: {line[3:]}", list(sections[0].lines)))
            elif text := line.partition("#")[0].strip():
                sections[-1].lines.append(Line(f"{name}:{number}", text))
        assert sections[1:], f"{path} has no title"
        for section in sections[1:]:
            yield from _variants(section)


def _variants(scenario: Scenario) -> Iterator[Scenario]:
    choices, steps = dict[str, list[str]](), list[Line]()
    for line in scenario.lines:
        match line.text.split():
            case ["for", variable, "in", *values] if values:
                choices[variable] = values
            case _:
                steps.append(line)
    for values in product(*choices.values()):
        chosen = dict(zip(choices, values, strict=True))
        lines = [line._replace(text=Template(line.text).substitute(chosen)) for line in steps]
        yield Scenario(f"{scenario.name} [{' '.join(values)}]", lines)


async def _follow(scenario: Scenario, cluster: Cluster) -> None:
    for keeper in (cluster.members[1], *cluster.clients, cluster.members[2]):
        await keeper.start()
    steps = Steps(cluster)
    for place, text in scenario.lines:
        cluster.world.note("STEP", text)
        step, _, expected = map(str.strip, text.partition("->"))
        if (result := await steps.take(step)) not in (expected or "ok").split(" or "):
            raise Broken(place, f"`{step}` gives {result}, not {expected or 'ok'}")
    await steps.end()


def run(scenario: Scenario, seed: int = 0) -> runs.Result:
    """The seed decides what no script can name, such as the order of a daemon's tasks. It must not matter."""
    plan = Plan(
        workload=scenario.name,
        members=2,
        clients=int(any("c1" in line.text.split() for line in scenario.lines)),
        consistency="open",
        nowsync=False,
        visibilities=(VISIBLE,),
        faults=(),
        thread_s=0.0,
        network_s=_DELAY_S,
        notifier_s=_DELAY_S,
    )
    return runs.play(
        seed, ScriptedWorld(plan, Random(seed)), partial(_follow, scenario), wants_transcript=True
    )
