"""What a CPU step takes beyond its kernels and its messages on idle cores.

On a CPU, the thread that computes also runs Python, autograd, DTensor's dispatch and
FSDP's hooks, so none of that is hidden behind kernels. Ranks also slow each other down
through shared caches, and Gloo's threads take cores from kernels.

Contention is timed directly. Each host time is what one small probe plan needs beyond
its prediction, divided by the number of kernels or collectives that cause it. The
probes are deep and narrow, so that these times are a large part of their steps.

Limits: two ranks only, and the machine has to be quiet.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from rehearsal.calibration.machine.steps import one_step
from rehearsal.calibration.measuring_conditions import quieten
from rehearsal.calibration.torch_engine.processes.rank import Member
from rehearsal.calibration.torch_engine.processes.slots import slots
from rehearsal.calibration.torch_engine.processes.world import World
from rehearsal.calibration.torch_engine.running import Options, as_run, run
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Ratio, Seconds, parse_quantity

Constants = Mapping[str, float]
"""Profile constants by name, in SI units."""

_OPTIONS = Options(steps=15, is_profiled=False)
_ROUNDS = 9
_MESSAGE = int(parse_quantity("32 MiB", "B"))  # above the noise, shorter than a step
_MOST_EXPOSED: Ratio = 0.95  # of a message; all of it would be an infinite slowdown
_TRIAL: Seconds = 1e-3  # long enough to be on the critical path
_SECANT_STEPS = 2  # overlap makes a step slightly nonlinear in a host time
_MODEL = {
    "family": "llama",
    "layers": 6,
    "hidden": 96,
    "heads": 4,
    "kv_heads": 2,
    "feed_forward": 288,
    "sequence_length": 48,
    "vocabulary": 500,
}


class Probe(NamedTuple):
    """Keys of a probe plan, and the constants that it adds to the probes before it."""

    keys: Mapping[str, Any]
    constants: tuple[str, ...]


_TWO = {"cluster.devices_per_node": 2}
_REPLICAS = _TWO | {"batch.global": 6}
PROBES = (
    Probe({}, ("host_forward", "host_backward")),
    Probe(_REPLICAS | {"synchronization.bucket": "200 kB"}, ("host_message",)),
    Probe(_TWO | {"parallelism.tensor": 2}, ("host_collective",)),
    Probe(_REPLICAS | {"parallelism.zero": 3}, ("host_sharded",)),
)


def probe_plan(profile: Path, keys: Mapping[str, Any]) -> Plan:
    """A probe as it runs."""
    tables = {
        "model": _MODEL,
        "batch": {"global": 3, "micro": 3},
        "training": {"precision": "fp32", "optimizer": "momentum"},
        "cluster": {"device": str(profile)},
    }
    return as_run(Plan.from_mapping(tables, keys))


def overheads(text_with: Callable[[Constants], str]) -> dict[str, float]:
    """Measure contention and host times.

    Args:
        text_with: the profile so far, with further constants.

    Raises:
        RankError: a rank failed.
    """
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        path = Path(folder, "machine.toml")
        path.write_text(text_with({}), encoding="utf-8")
        plans = [probe_plan(path, probe.keys) for probe in PROBES]
        larger = probe_plan(path, {"batch.global": 12, "batch.micro": 12})
        with World(slots(2)) as world:
            contention = world.run(partial(_contention, larger))[0]
        times = [run(plan, _OPTIONS).step_time_s for plan in plans]
    return host_times(times, contention, text_with)


def host_times(
    times: list[Seconds], known: Constants, text_with: Callable[[Constants], str]
) -> dict[str, float]:
    """`known`, and the host times with which the probes take their measured `times`."""
    found = dict(known)
    for probe, measured in zip(PROBES, times, strict=True):
        without = predicted(probe, text_with(found))
        value = _TRIAL if measured > without else 0.0
        for _ in range(_SECANT_STEPS if value else 0):
            trial = text_with(found | dict.fromkeys(probe.constants, value))
            value *= (measured - without) / (predicted(probe, trial) - without)
        found |= dict.fromkeys(probe.constants, value)
    return found


def predicted(probe: Probe, profile_text: str) -> Seconds:
    """Step time of a probe under a profile."""
    with TemporaryDirectory(prefix="rehearsal-") as folder:
        path = Path(folder, "machine.toml")
        path.write_text(profile_text, encoding="utf-8")
        return simulate(probe_plan(path, probe.keys)).step_time_s


def _contention(plan: Plan, member: Member) -> dict[str, float]:
    """Time a step alone, beside another rank's, and beside an all-reduce."""
    quieten()
    step = one_step(plan, "cpu")
    buffer = torch.zeros(_MESSAGE // torch.float32.itemsize)

    def overlapped() -> None:
        work = dist.all_reduce(buffer, async_op=True)
        step()
        work.wait()

    calls: list[Callable[[], object]] = [
        step if member.rank == 0 else list,
        step,
        overlapped,
        lambda: dist.all_reduce(buffer),
    ]
    step()
    # Interleaved and compared within a round, because a machine's speed drifts.
    rounds = [[_until_all_end(call) for call in calls] for _ in range(_ROUNDS)]
    crowding = statistics.median(both / alone for alone, both, _, _ in rounds)
    exposed = statistics.median((all_ - both) / m for _, both, all_, m in rounds)
    exposed = min(max(exposed, 0.0), _MOST_EXPOSED)
    return {"crowding": max(crowding, 1.0), "overlap_slowdown": exposed / (1.0 - exposed)}


def _until_all_end(call: Callable[[], object]) -> Seconds:
    dist.barrier()
    begin = time.perf_counter()
    call()
    dist.barrier()
    return time.perf_counter() - begin
