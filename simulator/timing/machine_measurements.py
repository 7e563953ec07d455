"""Select the measurements of `simulate calibrate` on a catalogue GPU that apply to a plan.

The benchmark runs eager PyTorch. Its GEMMs, attention and copies tell about the machine, so they
apply to every library. Its other operators, and the host time of DTensor and FSDP2, tell about that
software.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.precision.low_precision import high_precision_dtype
from rehearsal.simulator.profiles.measured_kernels import COPY_FUNCTION
from rehearsal.simulator.profiles.profile import Profile

_EAGER_HOST_TIMES = ("host_collective", "host_sharded")


def select_machine_measurements(profile: Profile, precision: str, *, is_eager: bool) -> Profile:
    """Return the profile with only the kernel slowdowns and host times that a transformer takes.

    Args:
        is_eager: Whether the plan runs the same eager kernels as the benchmark.
    """
    if not any(table.slowdowns for table in profile.kernels.values()):
        return profile
    table = profile.kernels.get(high_precision_dtype(precision))
    if not is_eager:
        host_times = dict.fromkeys(profile.stated.intersection(_EAGER_HOST_TIMES), 0.0)
        profile = replace(profile, stated=profile.stated.difference(host_times), **host_times)  # type: ignore[arg-type]  # all are times
    if table and not is_eager:
        slowdowns = {
            function: slowdowns
            for function, slowdowns in table.slowdowns.items()
            if function == COPY_FUNCTION or any(point.flop for point in table.points[function])
        }
        table = replace(table, slowdowns=slowdowns)
    return replace(profile, kernels={precision: table} if table and table.slowdowns else {})
