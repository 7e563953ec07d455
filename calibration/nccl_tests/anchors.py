"""What a benchmark on a few nodes suggests for many.

On one node count, a latency per collective fits as well as one per step, but only the second grows
with the job. The built-in model knows how NCCL's latencies grow. Its times on many nodes, off by as
much as on the measured ones, are the *anchors* that a fit takes as weak samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import log
from statistics import fmean
from typing import NamedTuple

import numpy as np
from scipy.optimize import brentq

from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import BytesPerSecond, Count, Ratio, Seconds, format_exact_quantity

_MAX_MEASURED_NODES = 8  # on more, the steps are most of a latency anyway
_ANCHOR_NODES = 32
_ANCHOR_SIZES = tuple(2**power for power in (16, 22, 24, 25, 26, 28, 30, 33))
_MIN_SHARE: Ratio = 1e-6  # of the line rate
_CLEARLY_BETTER: Ratio = 0.5  # of the error with the fewest NICs
_NEGLIGIBLE_ERROR: Ratio = 0.005


class SimilarNetwork(NamedTuple):
    """The built-in model of a link, with some NICs that are throttled to the measured rate."""

    profile: Profile
    num_nics: int
    bandwidth: BytesPerSecond

    def predict(self, plan: CollectivePlan) -> Seconds:
        """Return the time of a collective on this network."""
        bandwidth = format_exact_quantity(self.bandwidth, "B/s")
        changes = {NICS_KEY: self.num_nics, "cluster.network.bandwidth": bandwidth}
        return predict_collective(plan.replace(changes), self.profile).time_s

    def list_anchors(
        self, samples: Sequence[CollectiveSample], largest: CollectiveSample
    ) -> list[CollectiveSample]:
        """Return the expected all-reduces and all-gathers on many nodes."""
        anchors = []
        for pattern in ("all-reduce", "all-gather"):
            series = _select(samples, pattern) or _select(samples, largest.plan.collective.pattern)
            log_sizes = [log(sample.size) for sample in series]
            excesses = [sample.time / self.predict(sample.plan) for sample in series]
            few = largest.plan.replace({"collective": {"pattern": pattern, "size": "1 KiB"}})
            many = few.replace({"cluster.nodes": _ANCHOR_NODES})
            growth = self.predict(many) / self.predict(few)
            for size in _ANCHOR_SIZES:
                # A message resembles the measured one of whose time latency is as large a part.
                excess = float(np.interp(log(size / growth), log_sizes, excesses))
                plan = many.replace({"collective.size": f"{size} B"})
                anchors.append(CollectiveSample(plan, excess * self.predict(plan)))
        return anchors


def _select(samples: Sequence[CollectiveSample], pattern: str) -> list[CollectiveSample]:
    selected = (sample for sample in samples if sample.plan.collective.pattern == pattern)
    return sorted(selected, key=lambda sample: sample.size)


def find_similar_network(
    samples: Sequence[CollectiveSample],
    largest: CollectiveSample,
    profile: Profile,
    min_nics: Count,
    gain: Ratio,
) -> SimilarNetwork | None:
    """Return the network that resembles samples of a few whole nodes; None for any others.

    It has the fewest NICs, unless NCCL's choice of algorithms shows that there are more. They
    are `gain` times as fast as the largest sample needs them to be.
    """
    section = largest.plan.cluster
    cluster = largest.plan.build_cluster()
    is_plain = section.nodes == cluster.num_nodes and not section.has_graph
    has_one_size = all(sample.plan.cluster == section for sample in samples)
    if not (is_plain and has_one_size and 1 < section.nodes <= _MAX_MEASURED_NODES):
        return None
    all_nics = int(cluster.nics_per_node)
    fewest = int(min(min_nics, all_nics))
    counts = [fewest, *(n for n in range(fewest + 1, all_nics + 1) if all_nics % n == 0)]
    networks = [_throttle(largest, profile, count, gain) for count in counts]
    errors = [
        fmean(abs(log(network.predict(sample.plan) / sample.time)) for sample in samples)
        for network in networks
    ]
    if min(errors) + _NEGLIGIBLE_ERROR < _CLEARLY_BETTER * errors[0]:
        return networks[errors.index(min(errors))]
    return networks[0]


def _throttle(
    sample: CollectiveSample, profile: Profile, num_nics: int, gain: Ratio
) -> SimilarNetwork:
    """Return some NICs at `gain` times the rate that gives a sample's time, up to the line rate."""
    line_rate = sample.plan.build_cluster().network.bandwidth

    def error(share: Ratio) -> float:
        network = SimilarNetwork(profile, num_nics, share * line_rate)
        return sample.time / network.predict(sample.plan) - 1

    share = 1.0
    if error(_MIN_SHARE) < 0 < error(1.0):
        share = float(brentq(error, _MIN_SHARE, 1.0, rtol=1e-3))
    return SimilarNetwork(profile, num_nics, min(gain * share, 1.0) * line_rate)
