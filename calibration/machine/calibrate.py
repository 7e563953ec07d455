"""`simulate calibrate`: measure this machine, and write what was found as a profile."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from datetime import timedelta
from itertools import groupby
from pathlib import Path

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.machine.background_load import under_load
from rehearsal.calibration.machine.clock import Clock
from rehearsal.calibration.machine.link_fitting import (
    Table,
    assumed_cluster,
    device_links,
    fitted_tables,
)
from rehearsal.calibration.machine.links import TIMEOUT, Exchanges, exchanged, groups_of
from rehearsal.calibration.machine.overheads import Constants, overheads
from rehearsal.calibration.machine.profile_file import Machine, profile_text
from rehearsal.calibration.machine.shapes import GRIDS
from rehearsal.calibration.machine.sweep import Say, Sweep, to_stderr
from rehearsal.calibration.measuring_conditions import conditions, quieten
from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.calibration.torch_engine.processes.launch import launch_of
from rehearsal.calibration.torch_engine.processes.load import busy_warning
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.process.writing import Draft, back_up
from rehearsal.topologies.units import Count, Seconds

_KERNELS_AT_MOST = timedelta(days=1)  # for which other ranks wait for rank 0


class Unavailable(RehearsalError):  # noqa: N818 - says what holds
    """The device that is asked for is not there."""

    exit_code = 5


def calibrate(  # noqa: PLR0913 - the options of a command
    out: Path,
    *,
    device: str = "cpu",
    formats: tuple[str, ...] = (),
    grid: str | None = None,
    budget: Seconds = math.inf,
    with_links: bool = True,
    processes: Count = 1,
    changes: Sequence[str] = (),
    say: Say = to_stderr,
) -> None:
    """Measure links and then kernels, and write a profile.

    At the end of the budget it writes what is finished. After an interrupt or an error
    it does too, but beside an older `out`. That file is also kept up to date meanwhile,
    in case the process is killed. Under torchrun or srun all ranks measure the links;
    rank 0 alone measures kernels and writes.

    Args:
        out: file of the profile; an existing one is first copied to `NAME.1.bak`.
        device: `cpu` or `cuda`.
        formats: of numbers, most wanted first; all of the device's if left out.
        grid: which sizes, a name of `shapes.GRIDS`; those of the device if left out.
        budget: of the kernels, after which none is begun [s].
        with_links: whether ranks exchange messages.
        processes: that measure the same at once on this machine's cores [1].
        changes: of the assumed links, such as `cluster.network.link=roce-200`.
        say: told of progress.

    Raises:
        KeyboardInterrupt: again, when what is finished is written.
        OSError: the file cannot be written.
        Unavailable: there is no GPU.
        RunError: the links could not be measured; the kernels are written first.
    """
    hardware = device_of(device)
    if not hardware.count():
        raise Unavailable("torch finds no NVIDIA GPU")
    quieten()
    launch = launch_of()
    world = LaunchedWorld(launch, TIMEOUT) if launch else None
    hardware.select(world.local_rank if world else 0)
    gpu = None if device == "cpu" else hardware.name()
    cluster = assumed_cluster(gpu, groups_of(device, world), changes)
    is_first = launch is None or launch.rank == 0
    circumstances = conditions(device) | {"processes": str(processes)}
    if is_first:
        say(f"this machine: {circumstances}")
    exchanges, failure = Exchanges(), None
    try:
        exchanges = exchanged(device, world=world) if with_links else exchanges
    except RunError as error:
        failure = error
        say(f"links: not measured: {error}")
    if is_first:
        if with_links and not failure:
            say(_summary(exchanges))
        machine = Machine(
            name=hardware.name(),
            device=device,
            memory=hardware.memory(),
            sweeps={},
            conditions=circumstances,
            links={},
            rows=exchanges.rows,
            is_complete=failure is None,
            device_links=device_links(cluster),
            overhead=exchanges.overhead,
        )
        run = _Calibration(machine, out, say)
        name = grid or ("cpu" if device == "cpu" else "gpu")
        run.complete(formats or hardware.formats(), name, budget, processes, cluster)
    if world is not None:
        world.all_gather(None, _KERNELS_AT_MOST)
    if failure and is_first:
        raise RunError(f"{out} has kernels but no links: {failure}")


def _summary(exchanges: Exchanges) -> str:
    if not exchanges.rows:
        return "links: not measured, as there is one rank; use more GPUs or torchrun"
    last = exchanges.rows[-1]
    return (
        f"links: {len(exchanges.rows)} {last.backend} timings of up to {last.ranks}"
        f" ranks on {last.nodes} node{'s' * (last.nodes > 1)}"
    )


class _Calibration:
    """A profile that grows, and is kept on disk while it does."""

    def __init__(self, machine: Machine, out: Path, say: Say) -> None:
        self._machine, self._out, self._say = machine, out, say
        self._draft = Draft(out)
        self._sweeps: dict[str, Sweep] = {}
        self._links: Table = {}

    def complete(
        self, formats: Sequence[str], grid: str, budget: Seconds, processes: Count, cluster: Table
    ) -> None:
        """Measure kernels, fit the links, and write the profile."""
        deadline, device = time.monotonic() + budget, self._machine.device
        try:
            with under_load(processes - 1, grid):
                for number_format in formats:
                    self._sweeps[number_format] = sweep = Sweep(
                        clock=Clock(device),
                        number_format=number_format,
                        deadline=deadline,
                        say=self._say_and_keep,
                    )
                    sweep.run(GRIDS[grid])
            if not self._begun():
                raise KeyboardInterrupt  # noqa: TRY301 - the budget allowed nothing
            if not self._machine.overhead:
                overhead = device_of(device).memory_overhead()
                self._machine = self._machine._replace(overhead=overhead)
            for _, rows in groupby(self._machine.rows, lambda row: row.nodes):
                self._links |= fitted_tables(list(rows), cluster, self._text(), self._say)
            is_in_time = time.monotonic() < deadline
            if is_in_time and processes == 1 and grid != "toy":
                self._measure_overheads()
        except BaseException:  # Ctrl-C or OOM: keep the measured kernels
            if self._begun():
                place = self._draft.place(is_whole=False)
                self._draft.finish(self._text(), is_whole=False)
                self._say(f"interrupted; completed measurements were written to {place}")
            raise
        is_swept = all(sweep.is_complete for sweep in self._sweeps.values())
        text = self._text(is_complete=is_swept and self._machine.is_complete)
        back_up(self._out, self._say)
        self._draft.finish(text, is_whole=True)

    def _measure_overheads(self) -> None:
        """Add what CPU steps take beyond kernels; it needs two local ranks in fp32."""
        has_parts = bool(self._links) and "fp32" in self._begun()
        if self._machine.device != "cpu" or launch_of() or not has_parts:
            return
        if warning := busy_warning():  # unlike kernels, these need the wall clock
            self._say(f"warning: {warning}, so host times are not measured")
            return
        found = overheads(lambda constants: self._text(measured=constants))
        self._machine = self._machine._replace(measured=found)
        self._say(f"host times and contention: {len(found)} constants")

    def _begun(self) -> dict[str, Sweep]:
        return {name: sweep for name, sweep in self._sweeps.items() if sweep.measured}

    def _text(self, *, is_complete: bool = False, measured: Constants | None = None) -> str:
        machine = self._machine._replace(sweeps=self._begun(), links=self._links)
        if measured is not None:
            machine = machine._replace(measured=measured)
        return profile_text(machine._replace(is_complete=is_complete))

    def _say_and_keep(self, line: str) -> None:
        self._say(line)
        if self._begun():
            self._draft.keep(self._text)
