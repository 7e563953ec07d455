"""Mark the runs that may not be the job of their plan, so that later reports can warn of them.

A profile returns any step time. If a guessed sequence length was too short, the job's factor makes
up for it, and what-ifs are those of another job.
"""

from __future__ import annotations

from math import log

from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.units import Ratio

_MAX_RATIO_WITH_GUESSES: Ratio = 1.5
_MAX_RATIO: Ratio = 3.0  # only networks differ more than this between sites


def mark_doubt(record: StoredMeasurement, run: MeasuredTimes, offset: float) -> StoredMeasurement:
    """Return a run with `unfitted_time_s` and `doubtful_keys` if it is in doubt.

    Args:
        run: The run before the fit.
        offset: The log of the factor that no component of the site explains.
    """
    time = float(run.predict()[0])
    keys = _list_guessed_keys(run.plan.source)
    is_doubtful = bool(keys) and abs(log(run.measured[0] / time)) > log(_MAX_RATIO_WITH_GUESSES)
    # A CPU's data sheet says little about its speed.
    is_doubtful |= abs(offset) > log(_MAX_RATIO) and not run.plan.built_cluster.device.is_cpu
    if is_doubtful and record.is_whole_step:
        return record.with_derived(unfitted_time_s=float(f"{time:.4g}"), doubtful_keys=keys)
    return record.with_derived(unfitted_time_s=None, doubtful_keys=[])


def _list_guessed_keys(plan: Plan) -> list[str]:
    """Return the keys that an import had to guess, except the network's, which the fit measures."""
    guesses = plan.imported.guesses if plan.imported else ()
    return [guess.key for guess in guesses if guess.key not in {LINK_KEY, NICS_KEY}]
