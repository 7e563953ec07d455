"""Many profiles on one lowered plan: what a fit does some hundred times.

Lowering, and the graph of what waits for what, depend on the plan alone. They are made
once; a new profile then only changes prices. Constants may be arrays, one entry a
profile: bodies are priced for all of them in one pass, and the longest path is run
once each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from rehearsal.models.work import Work
from rehearsal.simulator.engines.graph import Graph, build_graph, make_pace
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.engines.order import order_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.step.job import Job, arrange, job_graph, make_pricer, priced
from rehearsal.simulator.prediction.step.steady import Run, few_rounds
from rehearsal.simulator.pricing.price import Price
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.workload import Body
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_keys import LINK_UNITS, UNITS
from rehearsal.topologies.units import FlopPerSecond, Ratio, Seconds

Numbers = NDArray[np.float64]


Kernels = dict[tuple[str, FlopPerSecond, Work], Seconds]
"""Device times under one profile, by device, peak and work."""


@dataclass(frozen=True, slots=True)
class _RememberingPricer(Pricer):
    """A pricer that asks for the time of equal kernels once."""

    known: Kernels = field(default_factory=dict)

    @override
    def formula_time(self, work: Work) -> Seconds:
        """Device time of a kernel by its formula."""
        peak = self.narrow_peak if work.is_narrow else self.peak
        key = (self.cluster.device.name, peak, work)
        time = self.known.get(key)
        if time is None:
            time = self.known[key] = Pricer.formula_time(self, work)
        return time


@dataclass(frozen=True, slots=True, eq=False)
class Course:
    """Ops of one step, or of a short one, without prices.

    Fields:
        job: they came from; its prices are of no interest.
        graph: dependencies; its durations are replaced.
        body_of: index of each of its bodies among those of the structure.
    """

    job: Job
    graph: Graph
    body_of: tuple[int, ...]

    def end(self, prices: Sequence[Price], slowdown: Ratio) -> Seconds:
        """End of the longest path, given each distinct body's price."""
        workload = self.job.workload
        of_bodies = [prices[body] for body in self.body_of]
        of_ops = [of_bodies[place] for place in order_of(workload).places]
        graph = replace(
            self.graph,
            busy=[price.busy for price in of_ops],
            issued=[price.issued for price in of_ops],
            host=[price.host for price in of_ops],
            pace=make_pace(workload, of_bodies, slowdown),
        )
        return max(longest_path(graph).end)


@dataclass(frozen=True, slots=True, eq=False)
class Structure:
    """A lowered plan without prices.

    Of many equal rounds of micro-batches, two short steps stand for all, as in
    `rehearsal.simulator.prediction.step.steady`.

    Fields:
        courses: the step, or one with few rounds and one with a round more.
        rest: rounds beyond those of the first [1].
        bodies: the distinct ones.
    """

    courses: tuple[Course, ...]
    rest: int
    bodies: tuple[Body, ...]

    @property
    def job(self) -> Job:
        """The first course's."""
        return self.courses[0].job

    def step_times(
        self, profile: Profile, count: int = 1, kernels: Kernels | None = None
    ) -> Numbers:
        """Step time under each of `count` profiles [s].

        Args:
            profile: constants, each a number or an array of `count`.
            count: how many profiles it stands for.
            kernels: what other plans have found out under the same profile.
        """
        plain = make_pricer(self.job.plan, self.job.cluster, profile)
        pricer = _RememberingPricer(
            cluster=plain.cluster,
            profile=plain.profile,
            peak=plain.peak,
            degrees=plain.degrees,
            algorithm=plain.algorithm,
            narrow_peak=plain.narrow_peak,
            servers=plain.servers,
            pace=plain.pace,
            lateness=plain.lateness,
            kernels=plain.kernels,
            known={} if kernels is None else kernels,
        )
        prices = [pricer.body(body) for body in self.bodies]
        parts = [
            np.array(
                [np.broadcast_to(getattr(p, part.name), count) for p in prices], dtype=float
            ).T.tolist()
            for part in fields(Price)
        ]
        slowdowns = np.broadcast_to(profile.overlap_slowdown, count).tolist()
        return np.array(
            [
                self._time([Price(*values) for values in zip(*columns, strict=True)], kappa)
                for *columns, kappa in zip(*parts, slowdowns, strict=True)
            ]
        )

    def _time(self, prices: Sequence[Price], slowdown: Ratio) -> Seconds:
        first, *more = (course.end(prices, slowdown) for course in self.courses)
        return first + sum(self.rest * (other - first) for other in more)


def structure(plan: Plan, profile: Profile | None = None) -> Structure:
    """Parts of a plan's job that stay while it is priced again and again.

    Bodies that do the same, such as those of equal pipeline stages, become one.
    """
    base = arrange(plan, profile)
    steady = few_rounds(base, _run)
    jobs = [priced(base)] if steady is None else [priced(steady.less), steady.run.job]
    index: dict[tuple[Any, ...], int] = {}
    bodies: list[Body] = []
    numbers: dict[Body, int] = {}
    for body in dict.fromkeys(op.body for job in jobs for op in job.workload.ops):
        key = (body.phase, body.items)
        if key not in index:
            index[key] = len(bodies)
            bodies.append(body)
        numbers[body] = index[key]
    courses = tuple(
        Course(
            job,
            build_graph(job.workload, job.prices),
            tuple(numbers[body] for body in order_of(job.workload).bodies),
        )
        for job in jobs
    )
    rest = steady.more + 1 if steady else 0
    return Structure(courses, rest, tuple(bodies))


def _run(job: Job) -> Run:
    graph = job_graph(job)
    return Run(job, graph, longest_path(graph))


def unit_of(name: str) -> str:
    """Unit of a constant: `host_forward`, or `links.nvlink-3.hop`.

    Raises:
        KeyError: profiles have no such constant.
    """
    kind, _, rest = name.partition(".")
    return LINK_UNITS[rest.rpartition(".")[2]] if kind == "links" else UNITS[name]


def with_constants(profile: Profile, values: Mapping[str, Any]) -> Profile:
    """A profile in which the constants in `values`, by name, are replaced."""
    of_device = {name: value for name, value in values.items() if "." not in name}
    links = dict(profile.links)
    for name, value in values.items():
        if "." in name:
            link, _, constant = name.removeprefix("links.").rpartition(".")
            links[link] = replace(links[link], **{constant: value})
    return replace(profile, links=links, **of_device)
