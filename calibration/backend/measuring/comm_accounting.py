"""Record one logical collective when several torch.distributed calls implement it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fractions import Fraction

import torch.distributed as dist

from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.private_api.torch_api import get_dispatch_mode_stack
from rehearsal.simulator.primitives.workload import Axis, Pattern


def record_message(
    pattern: Pattern, axis: Axis, group_size: int, num_bytes: int | Fraction
) -> None:
    """Count one collective in the active `Recorder`; do nothing if there is none."""
    if (recorder := _active_recorder()) is not None:
        recorder.record_message(pattern, axis, group_size, num_bytes)


@contextmanager
def as_transport_group(group: dist.ProcessGroup) -> Iterator[None]:
    """Record only the bytes of the calls on `group`, and do not count them as collectives."""
    recorder = _active_recorder()
    if recorder is None:
        yield
        return
    previous_groups = recorder.transport_group_names
    recorder.transport_group_names = {*previous_groups, group.group_name}
    try:
        yield
    finally:
        recorder.transport_group_names = previous_groups


def make_rollback() -> Callable[[], None]:
    """Return a function that discards what the active `Recorder`, if any, records from now."""
    recorder = _active_recorder()
    if recorder is None:
        return lambda: None
    return recorder.make_rollback()


def _active_recorder() -> Recorder | None:
    modes = get_dispatch_mode_stack()
    return next((mode for mode in modes if isinstance(mode, Recorder)), None)
