"""The causes that can make a user's cluster (a *site*) differ from a prediction, and their priors.

The priors are assumed, not fitted. `tests/twins/` scores them on simulated sites, and
`docs/accuracy.md` reports the errors on published runs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

NO_CAUSE = "none"
NO_CAUSE_PRIOR = 0.45
NETWORK = "network"
MAX_PLAUSIBLE_RATIO: Ratio = 1.5
"""A run is far from its prediction beyond this factor, in either direction."""


class SiteCause(NamedTuple):
    """An anomalous component: one that is much slower or faster at one site than at others.

    Fields:
        subject: Its plural name, as the subject of a report's sentence.
        parameters: The parameters that it scales, all by the same factor.
        median_slowdown: The median factor if the component is slower.
        prior: Its probability.
    """

    subject: str
    parameters: tuple[str, ...]
    median_slowdown: Ratio
    prior: float = 0.05


SITE_CAUSES = {
    "gemm": SiteCause("GEMMs", ("site.gemm",), 1.4),
    "attention": SiteCause("attention kernels", ("site.attention",), 1.7),
    "convolution": SiteCause("convolutions", ("site.convolution",), 1.5),
    "elementwise": SiteCause("memory-bound kernels", ("site.elementwise", "site.optimizer"), 1.7),
    "optimizer": SiteCause("optimizer kernels", ("site.optimizer",), 2.0),
    "compute": SiteCause("all kernels", ("site.compute",), 1.4),
    "host": SiteCause("launches on the host", ("site.host",), 2.0),
    "cpu_optimizer": SiteCause("CPU optimizer steps", ("site.cpu_optimizer",), 2.0),
    "pcie": SiteCause("transfers over PCIe", ("site.host_copy", "site.fabric"), 2.0),
    "nvlink": SiteCause("transfers over NVLink", ("site.nvlink",), 2.0),
    # At Alibaba, congestion slowed 40 % of multi-node jobs, and a GPU or CPU under 2 % of jobs
    # (Wu et al., "Greyhound", ATC 2025). A still slower network is a fault (`faults.py`).
    NETWORK: SiteCause("transfers between nodes", ("site.network", "site.tcp"), 3.0, prior=0.1),
    # A plan's figures for a wide-area link are rarely measured, and other traffic shares the link.
    "wan": SiteCause("transfers over the link between sites", ("site.wan",), 1.6, prior=0.3),
    "wan_latency": SiteCause("round trips between sites", ("site.wan_latency",), 1.6, prior=0.15),
    "generation": SiteCause("the generators", PHASE_PARAMETERS["generation"], 1.7, prior=0.1),
    "logprob": SiteCause("log-probabilities", PHASE_PARAMETERS["logprob"], 1.7, prior=0.1),
    "update": SiteCause("updates", PHASE_PARAMETERS["update"], 1.7, prior=0.1),
    "weight_sync": SiteCause("weight syncs", PHASE_PARAMETERS["weight_sync"], 2.5, prior=0.1),
}
WAN_CAUSES = frozenset({"wan", "wan_latency"})
"""The causes that are considered only if a run spans several data centres."""

_FASTER_SHARE = 0.15  # of anomalous components; the others are slower
_TYPICAL_SPEEDUP: Ratio = 1.35
_SIZE_SPREAD = 0.6  # standard deviation of log(log(factor))


class Background(NamedTuple):
    """The small deviations of all parameters, and the model error that remains with them.

    Fields:
        scale: Standard deviation of each parameter, relative to its `between`.
        noise: Standard deviation of log(measured / predicted) at the site's true parameters.
        prior: Its probability if no component is anomalous.
        prior_with_cause: Its probability otherwise.
    """

    scale: Ratio
    noise: Ratio
    prior: float
    prior_with_cause: float


BACKGROUNDS = (
    Background(0.1, 0.015, 0.2, 0.5),
    Background(0.5, 0.03, 0.3, 0.25),
    Background(1.0, 0.06, 0.35, 0.2),
    Background(2.5, 0.12, 0.15, 0.05),
)


def factor_prior(log_factors: FloatArray, median_slowdown: Ratio) -> FloatArray:
    """Return the prior of an anomalous component's log factor, on an even grid without zero."""
    slower = slowdown_prior(log_factors.clip(min=0), median_slowdown)
    faster = slowdown_prior((-log_factors).clip(min=0), _TYPICAL_SPEEDUP)
    return (1 - _FASTER_SHARE) * slower + _FASTER_SHARE * faster


def slowdown_prior(log_factors: FloatArray, median_slowdown: Ratio) -> FloatArray:
    """Return a log-normal prior of the log of a slowdown, on an even grid."""
    sizes = log_factors.clip(min=1e-9)
    density = np.exp(-0.5 * (np.log(sizes / np.log(median_slowdown)) / _SIZE_SPREAD) ** 2) / sizes
    return np.asarray(density / density.sum())
