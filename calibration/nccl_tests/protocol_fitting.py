"""Fit the NCCL protocols of one link to nccl-tests results.

NCCL selects an algorithm by message size. Each algorithm has a few protocols, each with a latency
and a bandwidth efficiency, and the fastest is used. Every algorithm in the results gets its own
protocols, added one by one until the fit is accurate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import NamedTuple

import numpy as np
from scipy.optimize import brentq, least_squares

from rehearsal.simulator.cost_models.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.pricing.link_calibration import get_link_fit, get_protocol_fits
from rehearsal.topologies.bus_bandwidths import BusBandwidths
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.units import Count, Ratio, Seconds, parse_quantity

# All other algorithms share the ring's protocols.
_SEPARATELY_FITTED_ALGORITHMS = ("double-binary-tree", "nvls-tree", "in-network", "pat")
_ALL_ALGORITHMS = tuple(dict.fromkeys(name for _, name in COLLECTIVE_ALGORITHMS))
_TARGET_ERROR: Ratio = 0.02  # above it, another protocol is tried
_SMALL_HOP_FACTOR = 0.01
_MAX_PROTOCOLS = 3
_MAX_EVALUATIONS = 25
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


class CollectiveSample(NamedTuple):
    """One nccl-tests result: the collective as a plan, and its measured time [s]."""

    plan: CollectivePlan
    time: Seconds
    is_one_rail: bool = False  # its cluster has only its group's share of each node


class SiteFabric(NamedTuple):
    """The fields of a network's `LinkFit` that limit all of its protocols."""

    ring_step: Seconds = 0.0
    bus_bandwidth: BusBandwidths = ()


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


def _predict_tiny_message(sample: CollectiveSample) -> CollectiveSample:
    plan = sample.plan.replace({"collective.size": "1 KiB"})
    return CollectiveSample(plan, predict_collective(plan).time_s)


def with_links(profile: Profile, links: Mapping[str, LinkFit]) -> Profile:
    """Return the profile with these link fits added or replaced."""
    return replace(profile, links={**profile.links, **links})


def base_profile_name(plan: CollectivePlan) -> str:
    """Return the name of the profile that a collective is predicted with."""
    return plan.cluster.profile or plan.build_cluster().device.profile


def bottleneck_link(plan: CollectivePlan) -> Link:
    """Return the network for a multi-node collective, or the intra-node link for one node."""
    cluster = plan.build_cluster()
    return cluster.network if cluster.num_nodes > 1 else cluster.fabric


def required_line_rate_fraction(sample: CollectiveSample, profile: Profile) -> Ratio:
    """Return the fraction of the link's line rate needed to reach the measured time."""
    num_nics = sample.plan.build_cluster().adapters_per_node
    fitter = _ProtocolFitter(bottleneck_link(sample.plan), profile, num_nics)
    return fitter.implied_efficiency(sample)


def fit_link(
    samples: Sequence[CollectiveSample], profile: Profile, site: SiteFabric
) -> dict[str, LinkFit]:
    """Fit the NCCL protocols of the collectives' bottleneck link, keyed as `Profile.links`."""
    fitter = _ProtocolFitter(bottleneck_link(samples[0].plan), profile, site=site)
    largest = max(samples, key=lambda sample: sample.plan.collective.size)
    if all(map(is_bandwidth_bound, samples)):  # they show no latency, so the usual one is kept
        if len(fitter.current_protocols) > 1 or largest.plan.build_cluster().num_nodes > 1:
            return fitter.scale_protocols(fitter.relative_speed(largest), largest)
        # Within a node, NCCL's default protocols would outrun a single scaled one.
        samples = [_predict_tiny_message(largest), *samples]
    fitter = fitter.with_inferred_nics(largest, min(sample.time for sample in samples))
    efficiency = fitter.implied_efficiency(largest)
    guess = replace(fitter.current_protocols[0], efficiency=min(efficiency, 1.0))
    samples_by_algorithm: dict[str, list[CollectiveSample]] = {}
    for sample in sorted(samples, key=lambda sample: sample.time):
        samples_by_algorithm.setdefault(fitter.selected_algorithm(sample), []).append(sample)
    protocols_by_algorithm = {
        algorithm: fitter.fit_protocols(algorithm_samples, guess)
        for algorithm, algorithm_samples in samples_by_algorithm.items()
    }
    # Only the algorithm of the largest message has shown its bandwidth. An all-reduce log must not
    # leave large all-gathers with the protocol that rings use for a few kilobytes.
    measured, cluster = fitter.selected_algorithm(largest), largest.plan.build_cluster()
    speed = fitter.relative_speed(largest)
    for algorithm in sorted({"", *protocols_by_algorithm} - {measured}):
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

    def with_inferred_nics(self, largest: CollectiveSample, latency: Seconds) -> _ProtocolFitter:
        """Return a fitter with the fewest NICs that explain the largest message's time.

        All NICs are kept if that message is about as fast as predicted, or takes less than twice
        `latency`, or if the site's bus bandwidths explain it.
        """
        cluster = largest.plan.build_cluster()
        # One GPU per node says nothing about the RDMA NICs of the node's other GPUs.
        is_one_gpu = cluster.devices_per_node == cluster.adapters_per_node == 1
        is_one_rail = largest.is_one_rail or (is_one_gpu and not self.link.uses_sockets)
        if cluster.num_nodes == 1 or is_one_rail:
            return self
        all_nics = self._replace(num_nics=cluster.adapters_per_node)
        error = relative_error(largest, self.profile)
        # Behind a slower link, such as PCIe, even a small excess means that most NICs are idle.
        is_hidden = all_nics.implied_efficiency(largest) < self.link.efficiency / 4
        is_as_expected = error > (-_UNCHANGED_ERROR if is_hidden else _IDLE_NIC_THRESHOLD - 1)
        if is_as_expected or largest.time < 2 * latency or self.site.bus_bandwidth:
            return all_nics
        transfer_only = largest._replace(time=largest.time - latency)
        for num_nics in range(1, int(cluster.adapters_per_node)):
            candidate = self._replace(num_nics=num_nics)
            efficiency = candidate.implied_efficiency(transfer_only)
            if efficiency <= self.link.efficiency * _NIC_RATE_MARGIN:
                return candidate
        return all_nics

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

    def implied_efficiency(self, sample: CollectiveSample) -> Ratio:
        """Return the bandwidth efficiency that a sample implies at zero latency."""
        slow_protocol = _make_protocol(self.current_protocols[0], (_PROBE_EFFICIENCY, 0.0, 0.0))
        profile = self._replace(site=SiteFabric()).trial_profile([slow_protocol])
        return _PROBE_EFFICIENCY * (1 + relative_error(sample, profile))

    def scale_protocols(self, speed: Ratio, sample: CollectiveSample) -> dict[str, LinkFit]:
        """Return the link's present protocols at `speed` times their bandwidth."""
        protocols = self.current_protocols
        protocols[0] = replace(protocols[0], **self.site._asdict())
        cluster = sample.plan.build_cluster()
        # Over TCP, a count of NICs also replaces the assumed limit of the host.
        if self.num_nics < cluster.adapters_per_node or self.link.uses_sockets:
            num_nics = min(self.num_nics, cluster.adapters_per_node)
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
        return intra_node_hop + (fit.hop - intra_node_hop) / cluster.devices_per_node

    def fit_protocols(self, samples: Sequence[CollectiveSample], guess: LinkFit) -> list[LinkFit]:
        """Fit the protocols of one algorithm to samples sorted by time."""
        best_protocols: list[LinkFit] = []
        best_error = math.inf
        max_protocols = max(1, min(_MAX_PROTOCOLS, len(samples) // 2))
        # Latency per step also lengthens a tree's pipeline, so the solver cannot always trade it
        # for startup time. A second guess has almost none.
        guesses = (guess, replace(guess, hop=_SMALL_HOP_FACTOR * guess.hop))
        for num_protocols, start_from in product(range(1, max_protocols + 1), guesses):
            index_ranges = np.array_split(np.arange(len(samples)), num_protocols)
            initial = [
                self._initial_protocol(samples[indices[0]], samples[indices[-1]], start_from)
                for indices in index_ranges
            ]
            # Latency-bound samples say nothing about bandwidth, so keep the guess.
            if len(samples) == 1 or samples[-1].time < 2 * samples[0].time:
                initial = [replace(fit, efficiency=guess.efficiency) for fit in initial]
            protocols = self._solve(samples, initial)
            sample_errors = relative_errors(samples, self.trial_profile(protocols))
            # Accept another protocol only if it clearly improves the fit.
            if (error := float(np.linalg.norm(sample_errors))) < best_error - _TARGET_ERROR:
                best_protocols, best_error = protocols, error
            if np.abs(sample_errors).max() < _TARGET_ERROR:
                break
        bulk, *others = sorted(best_protocols, key=lambda fit: -fit.efficiency)
        # If another link is the bottleneck, the samples give only a lower bound for this one.
        usual_efficiency = self.usual_protocol(self.selected_algorithm(samples[-1])).efficiency
        raised = [replace(bulk, efficiency=max(bulk.efficiency, usual_efficiency)), *others]
        size = samples[-1].plan.collective.size
        largest = [sample for sample in samples if sample.plan.collective.size == size]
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
        self, samples: Sequence[CollectiveSample], initial: Sequence[LinkFit]
    ) -> list[LinkFit]:
        """Fit protocols by least squares on log(predicted / measured)."""
        low, high = (
            np.log(np.tile(bounds, len(initial))) for bounds in (_LOWER_BOUNDS, _UPPER_BOUNDS)
        )
        values = np.ravel([(fit.efficiency, fit.start, fit.hop) for fit in initial])
        guess = np.log(np.clip(values, np.exp(low), np.exp(high))).clip(low, high)

        def to_protocols(log_values: FloatArray) -> list[LinkFit]:
            values_by_protocol = np.exp(log_values).reshape(-1, len(_LOWER_BOUNDS)).tolist()
            return [
                _make_protocol(initial[0], protocol_values)
                for protocol_values in values_by_protocol
            ]

        def residuals(log_values: FloatArray) -> FloatArray:
            profile = self.trial_profile(to_protocols(log_values))
            log_errors = np.log1p(relative_errors(samples, profile))
            return np.append(log_errors, _PRIOR_WEIGHT * (log_values - guess))

        solution = least_squares(
            residuals,
            guess,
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
