"""Seeded questions of every kind, on the command line and in Python, for `questions.py`."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from benchmarks.changes.generated_questions import LINKS
from benchmarks.speed.command_cases import PLAN_FILE, build_command
from benchmarks.speed.drawn_jobs import DEVICES, DrawnJob, draw_job
from rehearsal import Plan, simulate

_PYTHON_SHARE = 1 / 3
_RELAXED_SHARE = 1 / 5


class Forms(NamedTuple):
    """One question as a command and as a call, and the files that it needs besides `PLAN_FILE`."""

    command: str
    call: str
    other_plans: dict[str, Plan] = {}  # noqa: RUF012 - a default that nothing changes


class Question(NamedTuple):
    """A process to time: the arguments of Python, and the plans that it reads, by file name."""

    kind: str
    description: str
    arguments: list[str]
    plans: dict[str, Plan]


def _ask_report(_rng: Random, _plan: Plan) -> Forms:
    return Forms(PLAN_FILE, f"simulate({PLAN_FILE!r}).text()")


def _ask_page(_rng: Random, _plan: Plan) -> Forms:
    return Forms(f"{PLAN_FILE} --html page.html", f"simulate({PLAN_FILE!r}).to_html()")


def _ask_timeline(rng: Random, _plan: Plan) -> Forms:
    result = f"simulate({PLAN_FILE!r})"
    picture = Forms(f"{PLAN_FILE} --plot-timeline step.svg", f"plot_timeline(rehearsal.{result})")
    trace = Forms(f"{PLAN_FILE} --trace step.json", f"{result}.save_trace('step.json')")
    return rng.choice([picture, trace])


def _ask_sweep(rng: Random, plan: Plan) -> Forms:
    axes: dict[str, list[Any]] = {
        "link": rng.sample(LINKS, 3),
        "batch.global": [factor * plan.batch.global_ for factor in (1, 2, 4)],
    }
    if not plan.cluster.groups:
        axes["device"] = rng.sample(DEVICES, 2)
        axes["nodes"] = _list_node_counts(plan)
    over = {key: axes[key] for key in rng.sample([*axes], 2)}
    options = [f"--over {key}={','.join(map(str, values))}" for key, values in over.items()]
    call = f"scale({PLAN_FILE!r}, {over!r}).to_pandas()"
    return Forms(f"scale {PLAN_FILE} {' '.join(options)}", call)


def _ask_threshold(_rng: Random, _plan: Plan) -> Forms:
    key = "network.bandwidth"
    values = "25..800 Gbit/s"
    command = f"scale {PLAN_FILE} --over '{key}={values}' --within throughput=90%"
    call = f"scale({PLAN_FILE!r}, {{{key!r}: {values!r}}}, within={{'throughput': '90%'}}).text()"
    return Forms(command, call)


def _ask_search(_rng: Random, _plan: Plan) -> Forms:
    return Forms(f"search {PLAN_FILE}", f"search({PLAN_FILE!r}).text()")


def _ask_node_search(rng: Random, plan: Plan) -> Forms:
    if plan.cluster.groups:  # its groups fix the node count
        return _ask_search(rng, plan)
    nodes = _list_node_counts(plan)
    command = f"search {PLAN_FILE} --for throughput --nodes {','.join(map(str, nodes))}"
    return Forms(command, f"search({PLAN_FILE!r}, 'throughput', nodes={nodes!r}).text()")


def _ask_offers(rng: Random, plan: Plan) -> Forms:
    changes: dict[str, Any] = {"link": rng.choice(LINKS)}
    if not plan.cluster.groups:
        changes["device"] = rng.choice(DEVICES)
    other_plans = {"offer.toml": plan.replace(changes)}
    paths = [PLAN_FILE, *other_plans]
    return Forms(
        f"search {' '.join(paths)} --for days", f"search({paths!r}, 'days').text()", other_plans
    )


def _ask_calibration(rng: Random, plan: Plan) -> Forms:
    time = round(rng.uniform(0.9, 1.4) * simulate(plan).step_time_s, 3)
    command = f"calibrate --from-run {PLAN_FILE} '{time} s'"
    return Forms(command, f"calibrate([({PLAN_FILE!r}, {time})]).save('site.toml')")


def _list_node_counts(plan: Plan) -> list[int]:
    nodes = plan.cluster.nodes
    return [nodes // 2, nodes] if nodes > 1 else [1, 2]


KINDS: dict[str, tuple[Callable[[Random, Plan], Forms], int]] = {
    "report": (_ask_report, 6),
    "page": (_ask_page, 2),
    "timeline": (_ask_timeline, 2),
    "sweep": (_ask_sweep, 3),
    "threshold": (_ask_threshold, 2),
    "search": (_ask_search, 2),
    "node search": (_ask_node_search, 1),
    "offers": (_ask_offers, 1),
    "calibration": (_ask_calibration, 1),
}
"""How to ask each kind of question, and its weight in the draw."""
SYNCHRONOUS_KINDS = frozenset({"node search", "offers"})


def draw_question(seed: int, index: int) -> Question:
    """Return one question of a seed. It does not depend on how many are drawn."""
    rng = Random(f"{seed} {index}")
    (kind,) = rng.choices([*KINDS], [weight for _, weight in KINDS.values()])
    is_relaxed = kind not in SYNCHRONOUS_KINDS and rng.random() < _RELAXED_SHARE
    job = draw_job(rng, is_relaxed=is_relaxed)
    return build_question(kind, job, rng)


def build_question(kind: str, job: DrawnJob, rng: Random) -> Question:
    """Return a question about a job, with its details and its interface drawn from `rng`."""
    ask, _ = KINDS[kind]
    forms = ask(rng, job.plan)
    plans = {PLAN_FILE: job.plan, **forms.other_plans}
    if rng.random() < _PYTHON_SHARE:
        arguments = ["-c", f"import rehearsal; rehearsal.{forms.call}"]
        return Question(kind, f"{job.description}, in Python", arguments, plans)
    return Question(kind, job.description, build_command(forms.command).arguments, plans)
