"""Mark the runs that may not be the job of their plan, so that later reports can warn of them.

A fit reproduces any step time. If a guessed sequence length was too short, it does so with a slow
host or slow kernels, and every other job inherits that cause.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import log

from rehearsal.calibration.from_training.causes import MAX_PLAUSIBLE_RATIO, NETWORK, WAN_CAUSES
from rehearsal.calibration.from_training.setting_inference import Inference
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.units import Ratio

_MAX_SITE_RATIO: Ratio = 3.0  # only networks differ more than this between sites
_NETWORK_CAUSES = frozenset({NETWORK, LINK_KEY, NICS_KEY, "no_nvlink", *WAN_CAUSES})


def iter_marked_measurements(
    records: Sequence[StoredMeasurement], inference: Inference
) -> Iterator[StoredMeasurement]:
    """Yield the fitted runs, with `unfitted_time_s` and `doubtful_keys` where they are in doubt."""
    is_network_blamed = inference.explanations[0].cause in _NETWORK_CAUSES
    for record, response in zip(records, inference.posterior.responses, strict=True):
        time = float(response.times[0])
        miss = abs(log(response.measured[0] / time))
        keys = _list_guessed_keys(response.plan.source)
        # A CPU's data sheet says little about its speed.
        is_cpu = response.plan.built_cluster.device.is_cpu
        is_explained = is_network_blamed or is_cpu or record.is_trusted or bool(record.fault)
        is_doubtful = bool(keys) and miss > log(MAX_PLAUSIBLE_RATIO)
        is_doubtful |= not is_explained and miss > log(_MAX_SITE_RATIO)
        if is_doubtful and record.is_whole_step:
            yield record.with_derived(unfitted_time_s=float(f"{time:.4g}"), doubtful_keys=keys)
        else:
            yield record.with_derived(unfitted_time_s=None, doubtful_keys=[])


def _list_guessed_keys(plan: Plan) -> list[str]:
    """Return the keys that an import had to guess, except the network's, which the fit measures."""
    guesses = plan.imported.guesses if plan.imported else ()
    return [guess.key for guess in guesses if guess.key not in {LINK_KEY, NICS_KEY}]
