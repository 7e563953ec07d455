"""The protocols of one link, fitted to rows of nccl-tests.

NCCL changes its algorithm with the size, and each algorithm has a few protocols: a
latency and a share of the bandwidth, of which the fastest counts. So each algorithm
that the rows ran gets protocols of its own, and one more while rows are missed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import count, islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.pricing.link_fits import link_fits
from rehearsal.topologies.hardware import Link
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.units import Count, Ratio, Seconds, parse_quantity

Numbers = NDArray[np.float64]

_OWN = ("double-binary-tree", "nvls-tree", "in-network", "pat")  # the rest: as rings
_NEAR: Ratio = 0.02  # error from which another protocol is tried
_MOST_PROTOCOLS = 3
_MOST_TRIALS = 25
_PULL = 0.01  # weight of the first guess, which decides what the rows leave open
_LOSS_SCALE = 0.1  # residuals beyond count linearly
_SPARE: Ratio = 1.02  # of a NIC's usual rate, before a further NIC is needed
_SLOWER: Ratio = 0.8  # predicted over measured time, below which NICs may be idle
_LEAST_TIME = parse_quantity("1 ns", "s")
_LEAST = (1e-5, _LEAST_TIME, _LEAST_TIME)  # efficiency, start and hop
_MOST = (1.0, 1.0, 1.0)
_SLOW: Ratio = 1e-3  # efficiency at which nothing but the link counts


class Sample(NamedTuple):
    """A row of a log as a plan, and its measured time [s]."""

    plan: CollectivePlan
    time: Seconds


def errors(samples: Sequence[Sample], profile: Profile) -> Numbers:
    """Predicted ÷ measured time, minus one [1]."""
    return np.array([predict_collective(plan, profile).time_s / time - 1 for plan, time in samples])


def link_of(plan: CollectivePlan) -> Link:
    """Link that bounds a collective: between nodes, or inside its only node."""
    cluster = plan.build_cluster()
    return cluster.network if cluster.num_nodes > 1 else cluster.fabric


def needed_share(sample: Sample, profile: Profile) -> Ratio:
    """Share of the line rate of all its links that a sample's time needs [1]."""
    nics = sample.plan.build_cluster().adapters_per_node
    return _Problem(link_of(sample.plan), profile, nics).efficiency(sample)


def fit_link(samples: Sequence[Sample], profile: Profile) -> dict[str, LinkFit]:
    """Fits of the link that bounds all samples, by their names in `Profile.links`."""
    problem = _Problem(link_of(samples[0].plan), profile)
    longest = max(samples, key=lambda sample: sample.plan.collective.size)
    problem = problem.with_nics(longest, min(sample.time for sample in samples))
    efficiency = problem.efficiency(longest)
    guess = replace(problem.own[0], efficiency=min(efficiency, 1.0))
    groups: dict[str, list[Sample]] = {}
    for sample in sorted(samples, key=lambda sample: sample.time):
        groups.setdefault(problem.algorithm(sample), []).append(sample)
    fitted = {name: problem.fitted(rows, guess) for name, rows in groups.items()}
    fitted.setdefault("", fitted[problem.algorithm(longest)])
    return problem.links(fitted)


class _Problem(NamedTuple):
    """A link, the profile that it has so far, and the NICs that carry traffic."""

    link: Link
    profile: Profile
    nics: Count = math.inf

    @property
    def own(self) -> list[LinkFit]:
        return link_fits(self.link, self.profile)

    def with_nics(self, longest: Sample, latency: Seconds) -> _Problem:
        """With the fewest NICs per node that carry the longest message so fast.

        All are kept unless the message is clearly slower than expected, and not for its
        latency: something else may bound it, and the NICs then have more to give.
        """
        cluster = longest.plan.build_cluster()
        if cluster.num_nodes == 1:
            return self
        every = self._replace(nics=cluster.adapters_per_node)
        is_usual = errors([longest], self.profile)[0] > _SLOWER - 1
        if is_usual or longest.time < 2 * latency:
            return every
        sending = longest._replace(time=longest.time - latency)
        for nics in range(1, int(cluster.adapters_per_node)):
            fewer = self._replace(nics=nics)
            if fewer.efficiency(sending) <= self.link.efficiency * _SPARE:
                return fewer
        return every

    def trial(self, protocols: Sequence[LinkFit]) -> Profile:
        """The profile, with these protocols for every algorithm."""
        others = {
            name: fit
            for name, fit in self.profile.links.items()
            if not name.startswith(f"{self.link.name}.")
        }
        every = tuple(dict.fromkeys(name for _, name in TABLE))
        # A single protocol would leave short messages to NCCL's own estimates.
        fits = [
            replace(fit, algorithms=every, nics=self.nics) for fit in (protocols[0], *protocols)
        ]
        names = [self.link.name, *(f"{self.link.name}.{n}" for n in range(len(protocols)))]
        return replace(self.profile, links=others | dict(zip(names, fits, strict=True)))

    def algorithm(self, sample: Sample) -> str:
        """Algorithm that the library takes; empty for those fitted as rings."""
        (part,) = predict_collective(sample.plan, self.trial(self.own[:1])).parts
        return part.algorithm if part.algorithm in _OWN else ""

    def efficiency(self, sample: Sample) -> Ratio:
        """Share of the bandwidth that a sample needs if it has no latency [1]."""
        slow = _protocol(self.own[0], (_SLOW, 0.0, 0.0))
        return _SLOW * (1 + float(errors([sample], self.trial([slow]))[0]))

    def fitted(self, samples: Sequence[Sample], guess: LinkFit) -> list[LinkFit]:
        """Protocols for the samples of one algorithm, which ascend in time."""
        best: list[LinkFit] = []
        missed = math.inf
        most = max(1, min(_MOST_PROTOCOLS, len(samples) // 2))
        for number in range(1, most + 1):
            parts = np.array_split(np.arange(len(samples)), number)
            first = [self._guess(samples[p[0]], samples[p[-1]], guess) for p in parts]
            if len(samples) == 1 or samples[-1].time < 2 * samples[0].time:
                first = [replace(fit, efficiency=guess.efficiency) for fit in first]
            protocols = self._solved(samples, first)
            off = errors(samples, self.trial(protocols))
            if np.linalg.norm(off) < missed - _NEAR:
                best, missed = protocols, float(np.linalg.norm(off))
            if np.abs(off).max() < _NEAR:
                break
        return sorted(best, key=lambda fit: -fit.efficiency)

    def _guess(self, short: Sample, long: Sample, guess: LinkFit) -> LinkFit:
        """A protocol near the line through two samples."""
        sent = [self.efficiency(each) * each.time for each in (short, long)]
        efficiency = guess.efficiency
        if long.time > short.time and sent[1] > sent[0]:
            efficiency = min((sent[1] - sent[0]) / (long.time - short.time), 1.0)
        latency = max(short.time - sent[0] / efficiency, short.time / 20)
        (part,) = predict_collective(short.plan, self.trial([guess])).parts
        scale = latency / (guess.start + part.steps * guess.hop)
        return _protocol(guess, (efficiency, scale * guess.start, scale * guess.hop))

    def _solved(self, samples: Sequence[Sample], first: Sequence[LinkFit]) -> list[LinkFit]:
        """Protocols with the least squares of log(predicted ÷ measured)."""
        low, high = (np.log(np.tile(each, len(first))) for each in (_LEAST, _MOST))
        values = np.ravel([(fit.efficiency, fit.start, fit.hop) for fit in first])
        guess = np.log(np.clip(values, np.exp(low), np.exp(high))).clip(low, high)

        def protocols(logs: Numbers) -> list[LinkFit]:
            rows = np.exp(logs).reshape(-1, len(_LEAST)).tolist()
            return [_protocol(first[0], row) for row in rows]

        def residuals(logs: Numbers) -> Numbers:
            off = np.log1p(errors(samples, self.trial(protocols(logs))))
            return np.append(off, _PULL * (logs - guess))

        solution = least_squares(
            residuals,
            guess,
            bounds=(low, high),
            loss="soft_l1",
            f_scale=_LOSS_SCALE,
            ftol=1e-3,
            max_nfev=_MOST_TRIALS,
        )
        return protocols(solution.x)

    def links(self, fitted: Mapping[str, Sequence[LinkFit]]) -> dict[str, LinkFit]:
        """Protocols by name. They replace all that the profile had for the link.

        Args:
            fitted: by algorithm; under the empty name those of all other algorithms.
        """
        first, *further = self.own
        names: dict[str, list[str]] = {name: [] for name in fitted}
        found: dict[str, LinkFit] = {}
        for fit in further:
            served = [name for name in fit.algorithms if name in fitted]
            if served or not set(fit.algorithms) & set(_OWN):
                names[served[0] if served else ""].append(fit.protocol)
            else:  # an algorithm that no row ran loses what the others have lost
                usual = max(each.efficiency for each in self.own if each is not fit)
                loss = min(fitted[""][0].efficiency / usual, 1.0)
                found[fit.protocol] = replace(fit, efficiency=loss * fit.efficiency)
        taken = {*fitted, *(name for fit in found.values() for name in fit.algorithms)}
        rest = tuple(dict.fromkeys(name for _, name in TABLE if name not in taken))
        for name, protocols in fitted.items():
            algorithms = (name,) if name else rest
            fits = [replace(fit, algorithms=algorithms) for fit in protocols]
            if not name:
                found[""] = replace(fits[0], protocol=first.protocol, nics=self.nics)
                fits = fits[1:] or fits
            new = (f"{name or 'ring'}-{number}" for number in count(2))
            labels = [*names[name], *islice(new, max(len(fits) - len(names[name]), 0))]
            for place, label in enumerate(labels):
                found[label] = replace(fits[min(place, len(fits) - 1)], protocol=label)
        link = self.link.name
        return {f"{link}.{key}".rstrip("."): found[key] for key in sorted(found)}


def _protocol(like: LinkFit, values: Sequence[float]) -> LinkFit:
    """A protocol of an efficiency, a start and a hop; sends keep their latency."""
    efficiency, start, hop = values
    return LinkFit(efficiency=efficiency, start=start, hop=hop, transfer=like.transfer)
