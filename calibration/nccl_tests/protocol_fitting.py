"""Fit the NCCL protocols of one link to nccl-tests results.

NCCL selects an algorithm by message size. Each algorithm has a few protocols, each with a latency
and a bandwidth efficiency, and the fastest is used. Every algorithm in the results gets its own
protocols, added one by one until the fit is accurate.

Results on a few nodes do not show which part of a latency grows with the nodes, so `anchors` adds
weak samples on many more.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import product
from typing import NamedTuple

import numpy as np
from scipy.optimize import brentq, least_squares

from rehearsal.calibration.nccl_tests.anchors import find_similar_network
from rehearsal.calibration.nccl_tests.collective_sample import CollectiveSample
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.profiles.profile import LinkFit, Profile, split_fit_name
from rehearsal.simulator.timing.effective_link_rates import get_link_fit, get_protocol_fits
from rehearsal.topologies.bus_bandwidths import MIN_WIRE_RATE_NODES, BusBandwidths
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import (
    BytesPerSecond,
    Count,
    Ratio,
    Seconds,
    parse_quantity,
)

# All other algorithms share the ring's protocols.
_SEPARATELY_FITTED_ALGORITHMS = ("double-binary-tree", "nvls-tree", "in-network", "pat")
_ALL_ALGORITHMS = tuple(dict.fromkeys(name for _, name in COLLECTIVE_ALGORITHMS))
_TARGET_ERROR: Ratio = 0.02  # above it, another protocol is tried
_SMALL_HOP_FACTOR = 0.01
_NUM_NCCL_PROTOCOLS = 3
_MAX_PROTOCOLS = 5  # NCCL also adds channels and threads as messages grow
_TOLERATED_ERROR: Ratio = 0.05  # above it, more protocols than NCCL's are tried
_MAX_EVALUATIONS = 25
_SLOPE_STEP = 1e-7  # in log value
_PRIOR_WEIGHT = 0.01  # pulls underdetermined values to the initial guess
_LOSS_SCALE = 0.1  # larger residuals count linearly
_NIC_RATE_MARGIN: Ratio = 1.02  # over its nominal rate, before another NIC is needed
_IDLE_NIC_THRESHOLD: Ratio = 0.8  # of predicted / measured time
_UNCHANGED_ERROR: Ratio = 0.05  # of a time that the link does not limit
_MIN_LATENCY = parse_quantity("1 ns", "s")
_LOWER_BOUNDS = (1e-5, _MIN_LATENCY, _MIN_LATENCY)  # efficiency, start and hop
_UPPER_BOUNDS = (1.0, 1.0, 1.0)
_PROBE_EFFICIENCY: Ratio = 1e-3  # so low that only the link's bandwidth matters
_BANDWIDTH_BOUND_TIME: Ratio = 10.0  # over the latency
_MIN_TREE_GAIN: Ratio = 1.15
_ANCHOR_WEIGHT = 0.3
_WEAK_ANCHOR_WEIGHT = 0.03
_MAX_ANCHOR_COST: Ratio = 0.05  # the error that anchors may add to a measured time
_MIN_LARGE_SHARE: Ratio = 0.1  # of the largest message, for another one to show the rate too


class SiteFabric(NamedTuple):
    """The fields of a network's `LinkFit` that limit all of its protocols."""

    ring_step: Seconds = 0.0
    bus_bandwidth: BusBandwidths = ()
    tree_nodes: Count = 0.0
    fabric_rate: BytesPerSecond = 0.0
    fabric_hop: Seconds = math.inf
    fabric_limit: BytesPerSecond = math.inf


class NicSpeed(NamedTuple):
    """What a large message shows of the NICs, if the link within a node may have limited it.

    Fields:
        gain: Their estimated speed ÷ the speed at which they alone explain the message's time.
        time_range: As in `MeasuredNetwork`.
        fabric_limit: A first estimate of that field of `LinkFit`, with which protocols are fitted.
    """

    gain: Ratio = 1.0
    time_range: tuple[Ratio, Ratio] = (1.0, 1.0)
    fabric_limit: BytesPerSecond = math.inf

    @property
    def is_open(self) -> bool:
        """Whether the message leaves more open than the noise of any benchmark does."""
        fast, slow = self.time_range
        return slow / fast > 1 + _TOLERATED_ERROR


def relative_error(sample: CollectiveSample, profile: Profile) -> Ratio:
    """Return a collective's predicted / measured time - 1."""
    return predict_collective(sample.plan, profile).time_s / sample.time - 1


def relative_errors(samples: Sequence[CollectiveSample], profile: Profile) -> FloatArray:
    """Return the `relative_error` of each measured collective."""
    return np.array([relative_error(sample, profile) for sample in samples])


def is_bandwidth_bound(sample: CollectiveSample) -> bool:
    """Return whether the usual latency is a small part of the measured and the predicted time."""
    time = min(sample.time, predict_collective(sample.plan).time_s)
    return time > _BANDWIDTH_BOUND_TIME * _predict_tiny_message(sample).time


def find_rate_sample(samples: Sequence[CollectiveSample]) -> CollectiveSample:
    """Return the largest sample. Between nodes, one that cannot have run as a tree is preferred."""
    largest = max(samples, key=lambda sample: sample.size)
    rings = [
        sample
        for sample in samples
        if sample.plan.collective.pattern in {"all-gather", "reduce-scatter"}
        if sample.plan.cluster.nodes > 1 and _is_large(sample, largest)
    ]
    return max(rings, key=lambda sample: sample.size, default=largest)


def _is_large(sample: CollectiveSample, largest: CollectiveSample) -> bool:
    return sample.size >= _MIN_LARGE_SHARE * largest.size


def _predict_tiny_message(sample: CollectiveSample) -> CollectiveSample:
    plan = sample.plan.replace({"collective.size": "1 KiB"})
    return CollectiveSample(plan, predict_collective(plan).time_s)


def with_links(profile: Profile, links: Mapping[str, LinkFit]) -> Profile:
    """Return the profile with these link fits added or replaced, as a user's file would."""
    stated = profile.stated | {f"links.{split_fit_name(name)[0]}" for name in links}
    return replace(profile, links={**profile.links, **links}, stated=stated)


def base_profile_name(plan: CollectivePlan) -> str:
    """Return the name of the profile that a collective is predicted with."""
    return plan.cluster.profile or plan.build_cluster().device.profile


def bottleneck_link(plan: CollectivePlan) -> Link:
    """Return the network for a multi-node collective, or the intra-node link for one node."""
    cluster = plan.build_cluster()
    return cluster.network if cluster.num_nodes > 1 else cluster.fabric


def required_line_rate_fraction(sample: CollectiveSample, profile: Profile) -> Ratio:
    """Return the fraction of the link's line rate needed to reach the measured time."""
    num_nics = sample.plan.build_cluster().nics_per_node
    fitter = _ProtocolFitter(bottleneck_link(sample.plan), profile, num_nics)
    return fitter.implied_efficiency(sample)


def with_scaled_link(sample: CollectiveSample, profile: Profile, speed: Ratio) -> Profile:
    """Return the profile with a sample's bottleneck link at `speed` times its bandwidth."""
    fitter = _ProtocolFitter(bottleneck_link(sample.plan), profile)
    return with_links(profile, fitter.scale_protocols(speed, sample))


def fit_link(
    samples: Sequence[CollectiveSample], profile: Profile, site: SiteFabric, nics: NicSpeed
) -> dict[str, LinkFit]:
    """Fit the NCCL protocols of the collectives' bottleneck link, keyed as `Profile.links`."""
    fitter = _ProtocolFitter(bottleneck_link(samples[0].plan), profile, site=site)
    largest = find_rate_sample(samples)
    if all(map(is_bandwidth_bound, samples)):  # they show no latency, so the usual one is kept
        if len(fitter.current_protocols) > 1 or largest.plan.build_cluster().num_nodes > 1:
            speed = nics.gain * fitter.relative_speed(largest)
            return fitter.scale_protocols(speed, largest)
        # Within a node, NCCL's default protocols would outrun a single scaled one.
        samples = [_predict_tiny_message(largest), *samples]
    latency = min(sample.time for sample in samples)
    fitter = fitter.with_inferred_nics(largest, latency, may_be_healthy=nics.is_open)
    similar = find_similar_network(samples, largest, profile, fitter.num_nics, nics.gain)
    if similar and fitter.num_nics < math.inf:
        fitter = fitter._replace(num_nics=similar.num_nics)
    efficiency = nics.gain * fitter.implied_efficiency(largest)
    guess = replace(fitter.current_protocols[0], efficiency=min(efficiency, 1.0))
    speed = nics.gain * fitter.relative_speed(largest)
    fitter = fitter.with_measured_trees(samples, largest)
    if nics.is_open:
        fitter = fitter._replace(site=fitter.site._replace(fabric_limit=nics.fabric_limit))
    modelled = samples
    if fitter.site.tree_nodes:  # their gain over the built-in model's rings ends on four nodes
        modelled = [each for each in samples if each.plan.collective.pattern != "all-reduce"]
    samples_by_algorithm = fitter.group_by_algorithm(samples)
    anchors = fitter.group_by_algorithm(similar.list_anchors(modelled, largest) if similar else [])
    protocols_by_algorithm = {
        name: fitter.fit_protocols(samples_by_algorithm.get(name, []), anchors.get(name, []), guess)
        for name in {**samples_by_algorithm, **anchors}
    }
    # Only the algorithms of large messages have shown their bandwidth. An all-reduce log must not
    # leave large all-gathers with the protocol that rings use for a few kilobytes.
    measured = {fitter.selected_algorithm(each) for each in samples if _is_large(each, largest)}
    cluster = largest.plan.build_cluster()
    if "" in anchors:
        measured.add("")
    if cluster.num_nodes == 1:
        measured = {fitter.selected_algorithm(largest)}
    if nics.is_open:
        # The fitted efficiency is only the least that the NICs can have.
        algorithm = fitter.selected_algorithm(largest)
        bulk, *others = protocols_by_algorithm[algorithm]
        expected = min(speed * fitter.usual_protocol(algorithm).efficiency, 1.0)
        raised = max(min(nics.time_range[1] * bulk.efficiency, expected), bulk.efficiency)
        protocols_by_algorithm[algorithm] = [replace(bulk, efficiency=raised), *others]
    for algorithm in sorted({"", *protocols_by_algorithm} - measured):
        own_samples = samples_by_algorithm.get(algorithm, [])
        bulk = fitter.estimate_bulk_protocol(algorithm, speed, own_samples, cluster)
        protocols = [bulk, *protocols_by_algorithm.get(algorithm, ())]
        protocols_by_algorithm[algorithm] = sorted(protocols, key=lambda fit: -fit.efficiency)
    return fitter.to_link_fits(protocols_by_algorithm)


class _ProtocolFitter(NamedTuple):
    """Fits the latency and efficiency of NCCL's protocols on one link."""

    link: Link
    profile: Profile
    num_nics: Count = math.inf
    site: SiteFabric = SiteFabric()

    @property
    def current_protocols(self) -> list[LinkFit]:
        return get_protocol_fits(self.link, self.profile)

    def with_inferred_nics(
        self, largest: CollectiveSample, latency: Seconds, *, may_be_healthy: bool
    ) -> _ProtocolFitter:
        """Return a fitter with the fewest NICs that explain the largest message's time.

        All NICs are kept if that message is about as fast as predicted, or takes less than twice
        `latency`, or if the site's bus bandwidths explain it, or if the NICs `may_be_healthy`.
        """
        cluster = largest.plan.build_cluster()
        # One GPU per node says nothing about the RDMA NICs of the node's other GPUs.
        is_one_gpu = cluster.gpus_per_node == cluster.nics_per_node == 1
        is_one_rail = largest.is_one_rail or (is_one_gpu and not self.link.uses_sockets)
        if cluster.num_nodes == 1 or is_one_rail:
            return self
        all_nics = self._replace(num_nics=cluster.nics_per_node)
        error = relative_error(largest, self.profile)
        is_as_expected = may_be_healthy or error > _IDLE_NIC_THRESHOLD - 1
        if is_as_expected or largest.time < 2 * latency or self.site.bus_bandwidth:
            return all_nics
        transfer_only = largest._replace(time=largest.time - latency)
        for num_nics in range(1, int(cluster.nics_per_node)):
            candidate = self._replace(num_nics=num_nics)
            efficiency = candidate.implied_efficiency(transfer_only)
            if efficiency <= self.link.efficiency * _NIC_RATE_MARGIN:
                return candidate
        return all_nics

    def with_measured_trees(
        self, samples: Sequence[CollectiveSample], ring: CollectiveSample
    ) -> _ProtocolFitter:
        """Return a fitter with trees where an all-reduce outruns a sample that ran as a ring."""
        num_nodes = ring.plan.build_cluster().num_nodes
        if ring.plan.collective.pattern == "all-reduce" or not 1 < num_nodes < MIN_WIRE_RATE_NODES:
            return self
        all_reduces = [
            sample
            for sample in samples
            if sample.plan.collective.pattern == "all-reduce"
            if sample.plan.cluster == ring.plan.cluster
        ]
        largest = max(all_reduces, key=lambda sample: sample.size, default=None)
        if largest is None or self.selected_algorithm(largest):
            return self
        if self.implied_efficiency(largest) < _MIN_TREE_GAIN * self.implied_efficiency(ring):
            return self
        return self._replace(site=self.site._replace(tree_nodes=num_nodes))

    def trial_profile(self, protocols: Sequence[LinkFit]) -> Profile:
        """Return the calibration profile with `protocols` on this link for all algorithms."""
        other_links = {
            name: fit
            for name, fit in self.profile.links.items()
            if not name.startswith(f"{self.link.name}.")
        }
        # Repeat the first protocol: with only one, small messages use NCCL's defaults.
        fits = [
            replace(fit, algorithms=_ALL_ALGORITHMS, nics=self.num_nics, **self.site._asdict())
            for fit in (protocols[0], *protocols)
        ]
        names = [self.link.name, *(f"{self.link.name}.{index}" for index in range(len(protocols)))]
        return replace(self.profile, links=other_links | dict(zip(names, fits, strict=True)))

    def selected_algorithm(self, sample: CollectiveSample) -> str:
        """Return the algorithm that NCCL selects, or "" if it is fitted as a ring."""
        profile = self.trial_profile(self.current_protocols[:1])
        (phase,) = predict_collective(sample.plan, profile).parts
        return phase.algorithm if phase.algorithm in _SEPARATELY_FITTED_ALGORITHMS else ""

    def group_by_algorithm(
        self, samples: Sequence[CollectiveSample]
    ) -> dict[str, list[CollectiveSample]]:
        """Return the samples of each algorithm, sorted by time."""
        groups: dict[str, list[CollectiveSample]] = {}
        for sample in sorted(samples, key=lambda sample: sample.time):
            groups.setdefault(self.selected_algorithm(sample), []).append(sample)
        return groups

    def implied_efficiency(self, sample: CollectiveSample) -> Ratio:
        """Return the bandwidth efficiency that a sample implies at zero latency."""
        slow_protocol = _make_protocol(self.current_protocols[0], (_PROBE_EFFICIENCY, 0.0, 0.0))
        site = SiteFabric(tree_nodes=self.site.tree_nodes)
        profile = self._replace(site=site).trial_profile([slow_protocol])
        return _PROBE_EFFICIENCY * (1 + relative_error(sample, profile))

    def scale_protocols(self, speed: Ratio, sample: CollectiveSample) -> dict[str, LinkFit]:
        """Return the link's present protocols at `speed` times their bandwidth."""
        # Predictions add a stated latency to `start` and `hop`, so these must not contain it.
        link = self.link.with_latency(self.link.data_sheet_latency)
        pairs = zip(get_protocol_fits(link, self.profile), self.current_protocols, strict=True)
        protocols = [replace(usual, transfer=stated.transfer) for usual, stated in pairs]
        protocols[0] = replace(protocols[0], **self.site._asdict())
        cluster = sample.plan.build_cluster()
        # Over TCP, a count of NICs also replaces the assumed limit of the host.
        if self.num_nics < cluster.nics_per_node or self.link.uses_sockets:
            num_nics = min(self.num_nics, cluster.nics_per_node)
            hop = self._mean_hop(protocols[0], cluster)
            protocols[0] = replace(protocols[0], nics=num_nics, hop=hop)
        names = [self.link.name, *(f"{self.link.name}.{fit.protocol}" for fit in protocols[1:])]
        fits = (replace(fit, efficiency=min(speed * fit.efficiency, 1.0)) for fit in protocols)
        return dict(zip(names, fits, strict=True))

    def relative_speed(self, sample: CollectiveSample) -> Ratio:
        """Return the factor on the link's present bandwidth that explains a large message."""

        def error(speed: Ratio) -> Ratio:
            links = self.scale_protocols(speed, sample)
            return relative_error(sample, with_links(self.profile, links))

        if (usual_error := error(1.0)) > -_TARGET_ERROR or error(_LOWER_BOUNDS[0]) < 0:
            return 1 + usual_error
        return float(brentq(error, _LOWER_BOUNDS[0], 1.0, rtol=_TARGET_ERROR / 10))

    def usual_protocol(self, algorithm: str) -> LinkFit:
        """Return the link's present protocol for an algorithm's large messages."""
        own_protocols = [fit for fit in self.current_protocols if algorithm in fit.algorithms]
        return max(own_protocols or self.current_protocols[:1], key=lambda fit: fit.efficiency)

    def estimate_bulk_protocol(
        self, algorithm: str, speed: Ratio, samples: Sequence[CollectiveSample], cluster: Cluster
    ) -> LinkFit:
        """Return an algorithm's usual protocol for large messages, at `speed` times its bandwidth.

        Its latency is raised until it is no faster than the algorithm's measured `samples`.
        """
        usual = self.usual_protocol(algorithm)
        hop = usual.hop
        if usual.nics > self.num_nics and not algorithm:
            hop = self._mean_hop(usual, cluster)
        bulk = _make_protocol(usual, (min(speed * usual.efficiency, 1.0), usual.start, hop))
        errors = relative_errors(samples, self.trial_profile([bulk]))
        leads = [-error * sample.time for error, sample in zip(errors, samples, strict=True)]
        return replace(bulk, start=bulk.start + float(max([0.0, *leads])))

    def _mean_hop(self, fit: LinkFit, cluster: Cluster) -> Seconds:
        """Return the hop of a fit with `nics`: the mean over a ring, mostly within nodes."""
        if fit.nics < math.inf:
            return fit.hop
        intra_node_hop = get_link_fit(cluster.fabric, self.profile).hop
        return intra_node_hop + (fit.hop - intra_node_hop) / cluster.gpus_per_node

    def fit_protocols(
        self,
        samples: Sequence[CollectiveSample],
        anchors: Sequence[CollectiveSample],
        guess: LinkFit,
    ) -> list[LinkFit]:
        """Fit the protocols of one algorithm to samples sorted by time."""
        anchored = self._add_protocols(samples, anchors, _ANCHOR_WEIGHT, guess)
        if not (samples and anchors):
            return anchored

        def worst_error(protocols: Sequence[LinkFit]) -> Ratio:
            return float(np.abs(relative_errors(samples, self.trial_profile(protocols))).max())

        if worst_error(anchored) < _MAX_ANCHOR_COST:
            return anchored
        # If the protocols cannot describe both, what was measured wins.
        free = self._add_protocols(samples, anchors, _WEAK_ANCHOR_WEIGHT, guess)
        return free if worst_error(anchored) - worst_error(free) > _MAX_ANCHOR_COST else anchored

    def _add_protocols(
        self,
        samples: Sequence[CollectiveSample],
        anchors: Sequence[CollectiveSample],
        anchor_weight: float,
        guess: LinkFit,
    ) -> list[LinkFit]:
        """Fit one protocol after another, until the fit is accurate."""
        targets = [*samples, *anchors]
        weights = np.array([1.0] * len(samples) + [anchor_weight] * len(anchors))
        if len(samples) < _NUM_NCCL_PROTOCOLS:  # the guesses need samples of one cluster
            samples = max(samples, anchors, key=len)
        best_protocols: list[LinkFit] = []
        best_error = worst_error = math.inf
        max_protocols = max(1, min(_MAX_PROTOCOLS, len(targets) // 2, len(samples)))
        # Latency per step also lengthens a tree's pipeline, so the solver cannot always trade it
        # for startup time. A second guess has almost none.
        guesses = (guess, replace(guess, hop=_SMALL_HOP_FACTOR * guess.hop))
        for num_protocols, start_from in product(range(1, max_protocols + 1), guesses):
            has_stalled = num_protocols > len(best_protocols) + 1
            is_done = has_stalled or worst_error < _TOLERATED_ERROR
            if is_done and num_protocols > _NUM_NCCL_PROTOCOLS:
                break
            parts = np.array_split(np.arange(len(samples)), num_protocols)
            index_ranges = [part.tolist() for part in parts]
            initial = [
                self._initial_protocol(samples[indices[0]], samples[indices[-1]], start_from)
                for indices in index_ranges
            ]
            # Latency-bound samples say nothing about bandwidth, so keep the guess.
            if len(samples) == 1 or samples[-1].time < 2 * samples[0].time:
                initial = [replace(fit, efficiency=guess.efficiency) for fit in initial]
            protocols = self._solve(targets, weights, initial)
            sample_errors = weights * relative_errors(targets, self.trial_profile(protocols))
            # Accept another protocol only if it clearly improves the fit.
            if (error := float(np.linalg.norm(sample_errors))) < best_error - _TARGET_ERROR:
                best_protocols = protocols
                best_error = error
                worst_error = float(np.abs(sample_errors).max())
            if np.abs(sample_errors).max() < _TARGET_ERROR:
                break
        bulk, *others = sorted(best_protocols, key=lambda fit: -fit.efficiency)
        # If another link is the bottleneck, the samples give only a lower bound for this one.
        usual_efficiency = self.usual_protocol(self.selected_algorithm(samples[-1])).efficiency
        raised = [replace(bulk, efficiency=max(bulk.efficiency, usual_efficiency)), *others]
        size = samples[-1].size
        largest = [sample for sample in targets if sample.size >= size]
        raised_error = np.abs(relative_errors(largest, self.trial_profile(raised))).max()
        return raised if raised_error < _UNCHANGED_ERROR else [bulk, *others]

    def _initial_protocol(
        self, small_sample: CollectiveSample, large_sample: CollectiveSample, guess: LinkFit
    ) -> LinkFit:
        """Guess a protocol's latency and efficiency from a small and a large message's time."""
        ideal_times = [
            self.implied_efficiency(sample) * sample.time for sample in (small_sample, large_sample)
        ]
        efficiency = guess.efficiency
        if large_sample.time > small_sample.time and ideal_times[1] > ideal_times[0]:
            efficiency = min(
                (ideal_times[1] - ideal_times[0]) / (large_sample.time - small_sample.time), 1.0
            )
        latency = max(small_sample.time - ideal_times[0] / efficiency, small_sample.time / 20)
        (phase,) = predict_collective(small_sample.plan, self.trial_profile([guess])).parts
        scale = latency / (guess.start + phase.steps * guess.hop)
        return _make_protocol(guess, (efficiency, scale * guess.start, scale * guess.hop))

    def _solve(
        self, samples: Sequence[CollectiveSample], weights: FloatArray, initial: Sequence[LinkFit]
    ) -> list[LinkFit]:
        """Fit protocols by least squares on log(predicted / measured)."""
        low = np.log(np.tile(_LOWER_BOUNDS, len(initial)))
        high = np.log(np.tile(_UPPER_BOUNDS, len(initial)))
        values = np.ravel([(fit.efficiency, fit.start, fit.hop) for fit in initial])
        guess = np.log(np.clip(values, np.exp(low), np.exp(high))).clip(low, high)

        def to_protocols(log_values: FloatArray) -> list[LinkFit]:
            values_by_protocol = np.exp(log_values).reshape(-1, len(_LOWER_BOUNDS)).tolist()
            return [
                replace(_make_protocol(initial[0], protocol_values), protocol=str(index))
                for index, protocol_values in enumerate(values_by_protocol)
            ]

        @lru_cache(maxsize=1)  # the solver asks for the Jacobian where it has just been
        def predict(*log_values: float) -> tuple[FloatArray, list[str]]:
            profile = self.trial_profile(to_protocols(np.array(log_values)))
            parts = [predict_collective(sample.plan, profile).parts[0] for sample in samples]
            ratios = [part.time_s / each.time for part, each in zip(parts, samples, strict=True)]
            return weights * np.log(ratios), [part.protocol for part in parts]

        def residuals(log_values: FloatArray) -> FloatArray:
            return np.append(predict(*log_values)[0], _PRIOR_WEIGHT * (log_values - guess))

        def jacobian(log_values: FloatArray) -> FloatArray:
            # A sample depends only on its own protocol, so all protocols can take a step at once.
            errors, labels = predict(*log_values)
            used = [int(label) if label.isdecimal() else 0 for label in labels]
            slopes = np.zeros((len(samples), len(initial), len(_LOWER_BOUNDS)))
            for index, step in enumerate(_SLOPE_STEP * np.eye(len(_LOWER_BOUNDS))):
                moved, _ = predict(*(log_values + np.tile(step, len(initial))))
                slopes[range(len(samples)), used, index] = (moved - errors) / _SLOPE_STEP
            return np.vstack([slopes.reshape(len(samples), -1), _PRIOR_WEIGHT * np.eye(len(guess))])

        solution = least_squares(
            residuals,
            guess,
            jacobian,
            bounds=(low, high),
            loss="soft_l1",
            f_scale=_LOSS_SCALE,
            ftol=1e-3,
            max_nfev=_MAX_EVALUATIONS,
        )
        return to_protocols(solution.x)

    def to_link_fits(
        self, protocols_by_algorithm: Mapping[str, Sequence[LinkFit]]
    ) -> dict[str, LinkFit]:
        """Return the fitted protocols keyed by `link.protocol`, replacing the existing ones.

        The key "" of `protocols_by_algorithm` stands for all other algorithms.
        """
        primary, *secondary = self.current_protocols
        labels_by_algorithm: dict[str, list[str]] = {name: [] for name in protocols_by_algorithm}
        fit_by_label: dict[str, LinkFit] = {}
        for fit in secondary:
            fitted_algorithms = [name for name in fit.algorithms if name in protocols_by_algorithm]
            if fitted_algorithms or not set(fit.algorithms) & set(_SEPARATELY_FITTED_ALGORITHMS):
                labels_by_algorithm[next(iter(fitted_algorithms), "")].append(fit.protocol)
            else:  # scale an unmeasured algorithm like the measured ones
                prior_efficiency = max(
                    other.efficiency for other in self.current_protocols if other is not fit
                )
                slowdown = min(protocols_by_algorithm[""][0].efficiency / prior_efficiency, 1.0)
                fit_by_label[fit.protocol] = replace(fit, efficiency=slowdown * fit.efficiency)
        assigned = {
            *protocols_by_algorithm,
            *(name for fit in fit_by_label.values() for name in fit.algorithms),
        }
        remaining_algorithms = tuple(name for name in _ALL_ALGORITHMS if name not in assigned)
        for name, protocols in protocols_by_algorithm.items():
            algorithms = (name,) if name else remaining_algorithms
            fits = [replace(fit, algorithms=algorithms) for fit in protocols]
            if not name:
                fit_by_label[""] = replace(
                    fits[0], protocol=primary.protocol, nics=self.num_nics, **self.site._asdict()
                )
                fits = fits[1:] or fits
            # Keep the existing labels, and add as many as the fits need.
            labels = labels_by_algorithm[name]
            labels += [f"{name or 'ring'}-{2 + k}" for k in range(len(fits) - len(labels))]
            for index, label in enumerate(labels):
                fit_by_label[label] = replace(fits[min(index, len(fits) - 1)], protocol=label)
        link_name = self.link.name
        return {f"{link_name}.{key}".rstrip("."): fit_by_label[key] for key in sorted(fit_by_label)}


def _make_protocol(template: LinkFit, values: Sequence[float]) -> LinkFit:
    """Build a protocol from (efficiency, start, hop) and `template`'s send latency."""
    efficiency, start, hop = values
    return LinkFit(efficiency=efficiency, start=start, hop=hop, transfer=template.transfer)
