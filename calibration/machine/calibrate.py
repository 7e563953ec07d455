"""`simulate calibrate`: benchmark this machine and write its calibration profile.

Cores share caches, memory bandwidth and a thermal budget, so a kernel is slower, even in thread
time, while other cores compute. Jobs with a rank on every core are therefore predicted from kernels
measured under `background_load`.
"""

from __future__ import annotations

import math
import multiprocessing
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from multiprocessing.synchronize import Semaphore
from pathlib import Path
from typing import Any

from rehearsal.calibration.backend.errors import ExecutionError, UnrunnableError
from rehearsal.calibration.backend.processes.cpu_load import sample_supply
from rehearsal.calibration.backend.processes.launch import detect_launch
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import describe_environment, reduce_timing_noise
from rehearsal.calibration.machine.benchmark_grids import GRIDS
from rehearsal.calibration.machine.core_speed import CoreSpeed
from rehearsal.calibration.machine.host_overheads import ProfileConstants, measure_overheads
from rehearsal.calibration.machine.kernel_sweep import KernelSweep, LogFn, log_to_stderr
from rehearsal.calibration.machine.link_benchmark import (
    DEFAULT_GROUP_BUDGET,
    TIMEOUT,
    LinkBenchmarkOptions,
)
from rehearsal.calibration.machine.link_calibration import LinkCalibration
from rehearsal.calibration.machine.link_fitting import (
    device_links,
)
from rehearsal.calibration.machine.profile_writer import MachineMeasurements, format_machine_profile
from rehearsal.calibration.machine.sustained_clock import measure_clock_slowdown
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.calibration.nccl_tests.cluster_inference import match_catalogue_device
from rehearsal.calibration.profile_destination import LINKS_FILE, MACHINE_FILE, claim_name
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.process.atomic_write import AutosavedFile, back_up, lock_file, write_text
from rehearsal.simulator.process.child_process import block_termination_signals, run_as_child
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.gemm import is_power_limited
from rehearsal.topologies.hardware import FULL_PRECISIONS
from rehearsal.units import Count, Ratio, Seconds, parse_quantity

_KERNEL_SWEEP_TIMEOUT = parse_quantity("1 d", "s")  # other ranks wait this long for rank 0

_STARTUP_TIMEOUT: Seconds = 60.0  # for importing torch
_LINK_BUDGET_SHARE: Ratio = 0.5  # at most
_HARDWARE_KEYS = ("processor", "cores", "gpu")  # of a profile's `conditions`


def calibrate(  # noqa: PLR0913 - one per command-line option
    out: Path | None,
    *,
    device: str = "cpu",
    formats: tuple[str, ...] = (),
    grid: str | None = None,
    budget: Seconds = math.inf,
    with_links: bool = True,
    processes: Count = 1,
    changes: Sequence[str] = (),
    log: LogFn = log_to_stderr,
) -> Path:
    """Benchmark this machine's links, then its kernels, and write a calibration profile.

    When the budget ends, the finished measurements are written. After an interrupt or an error they
    are written too, but next to an existing `out`. That partial file is updated throughout, in case
    the process is killed. Under torchrun or srun, all ranks benchmark the links, and only rank 0
    benchmarks kernels and writes.

    Return the profile's path, or the `links.toml` next to it if there are links but no kernels.

    Args:
        out: The profile path. An existing file is first copied to `NAME.1.bak`. Default:
            `machine.toml`, or a new name if that has measurements which these do not repeat.
        device: `cpu` or `cuda`.
        formats: Dtypes in order of priority. Defaults to all that the device supports.
        grid: Problem sizes, a key of `GRIDS`. Defaults to the device's grid.
        budget: For the benchmarks, without start-up and fits. The links get at most half [s].
        with_links: Whether to benchmark communication.
        processes: How many processes run the CPU benchmarks concurrently.
        changes: Overrides of the assumed links, such as `cluster.network.link=roce-200`.
        log: Receives progress messages.

    Raises:
        KeyboardInterrupt: Re-raised after the finished measurements are written.
        OSError: The file cannot be written.
        DeviceUnavailable: There is no GPU.
        UnrunnableError: Nothing fit in the budget.
        ExecutionError: The link benchmark failed. The kernels are written first.
    """
    links = LinkCalibration(device, changes, log)
    reduce_timing_noise()
    environment = describe_environment(device) | {"processes": str(processes)}
    if links.is_rank_zero:
        log(f"this machine: {environment}")
    if with_links and links.groups:
        group_budget = min(DEFAULT_GROUP_BUDGET, _LINK_BUDGET_SHARE * budget / len(links.groups))
        budget -= group_budget * len(links.groups)
        is_toy = grid == "toy"
        has_kernels = device == "cpu" and not is_toy
        links.measure(
            LinkBenchmarkOptions(
                group_budget=group_budget, is_quick=is_toy, has_kernels=has_kernels
            )
        )
    elif with_links:
        log("links: not measured, as there is one rank; use more GPUs or torchrun")
    path = out or MACHINE_FILE
    failure = links.results.failure
    if isinstance(failure, KeyboardInterrupt):
        if links.sections:
            links.write(path.with_name(LINKS_FILE.name), is_complete=False)
        raise failure
    if failure:
        log(f"links: the benchmark failed: {failure}")
    if links.is_rank_zero:
        machine = _describe_machine(device, environment, links)
        if links.gpu_name:
            log(_format_device_summary(machine))
        dtypes = formats or get_device(device).supported_dtypes()
        deadline = time.monotonic() + budget
        grid_name = grid or ("cpu" if device == "cpu" else "gpu")
        path = _MachineCalibration(machine, links, out, log).run(
            dtypes, grid_name, deadline, processes
        )
    _wait_for_rank_zero(links)
    if failure and links.is_rank_zero:
        content = "incomplete links" if links.sections else "kernels but no links"
        raise ExecutionError(f"{path} has {content}: {failure}")
    return path


def _wait_for_rank_zero(links: LinkCalibration) -> None:
    """Keep the other ranks from exiting while rank 0 still benchmarks kernels."""
    if links.world is None:
        return
    if not links.is_rank_zero:
        links.world.all_gather(None, _KERNEL_SWEEP_TIMEOUT)
        return
    with suppress(ExecutionError):  # a rank may have died, but the profile is written
        links.world.all_gather(None, TIMEOUT)


def _describe_machine(
    device: str, environment: dict[str, str], links: LinkCalibration
) -> MachineMeasurements:
    """Return what is known before any kernel has run, apart from the fit of the links."""
    hardware = get_device(device)
    return MachineMeasurements(
        name=hardware.name(),
        device=device,
        memory_bytes=hardware.total_memory(),
        sweeps={},
        environment=environment,
        links={},
        link_timings=links.results.timings,
        is_complete=links.results.failure is None,
        device_links=device_links(links.cluster),
        memory_overhead=links.results.memory_overhead,
        catalogue_device=links.cluster["device"] if match_catalogue_device(links.gpu_name) else "",
    )


def _format_device_summary(machine: MachineMeasurements) -> str:
    if machine.catalogue_device:
        return f"device: {machine.catalogue_device}, whose profile supplies what is not measured"
    return "device: not in the catalogue, so its profile has no FP8 and no software layer"


def _is_superseded(path: Path, text: str) -> bool:
    """Whether a new profile measures all that a file has, on the same hardware."""
    new = tomllib.loads(text)
    try:
        old = tomllib.loads(path.read_text(encoding="utf-8"))
        is_same = all(old["conditions"].get(k) == new["conditions"].get(k) for k in _HARDWARE_KEYS)
        has_all_kernels = old["kernels"].keys() <= new["kernels"].keys()
    except (OSError, ValueError, KeyError, AttributeError):  # it is no profile of a machine
        return False
    # Equal nodes may belong to another cluster, whose network and runs are its own.
    return is_same and has_all_kernels and old.keys().isdisjoint({"networks", "calibration"})


class _MachineCalibration:
    """A calibration in progress, whose partial profile is saved as it grows."""

    def __init__(
        self, machine: MachineMeasurements, links: LinkCalibration, out: Path | None, log: LogFn
    ) -> None:
        self._machine = machine
        self._out = out
        self._links_path = (out or MACHINE_FILE).with_name(LINKS_FILE.name)
        self._log = log
        self._partial_file = AutosavedFile(out or MACHINE_FILE)
        self._sweeps: dict[str, KernelSweep] = {}
        self._links = links
        self._link_sections = links.sections
        self._core_speed = CoreSpeed() if machine.device == "cpu" else None

    def run(
        self, dtypes: Sequence[str], grid: str, deadline: Seconds, num_processes: Count
    ) -> Path:
        """Benchmark kernels, write the profile and return its path."""
        device = self._machine.device
        try:
            with background_load(num_processes - 1, grid):
                for dtype in dtypes:
                    self._sweeps[dtype] = sweep = KernelSweep(
                        timer=BenchmarkTimer(device, core_speed=self._core_speed),
                        dtype_name=dtype,
                        deadline=deadline,
                        log=self._log_and_save,
                    )
                    sweep.run(GRIDS[grid])
            if self._nonempty_sweeps():
                self._complete_device()
            # On a GPU, the probes take seconds, and matter more than the last kernels.
            has_time = device != "cpu" or time.monotonic() < deadline
            if has_time and self._nonempty_sweeps() and num_processes == 1 and grid != "toy":
                self._measure_overheads()
                self._measure_clock()
        except BaseException:  # Ctrl-C or OOM: keep the measured kernels
            if self._nonempty_sweeps():
                partial_path = self._partial_file.destination(is_complete=False)
                self._partial_file.finish(self._format_file(), is_complete=False)
                self._log(f"interrupted; completed measurements were written to {partial_path}")
            elif self._links.sections:
                self._links.write(self._links_path, is_complete=False)
            raise
        if not self._nonempty_sweeps():
            return self._write_only_links()
        all_sweeps_complete = all(sweep.is_complete for sweep in self._sweeps.values())
        text = self._format_file(is_complete=all_sweeps_complete and self._machine.is_complete)
        path = self._write(text)
        if is_mock_device(self._machine.name):
            self._log(f"{MOCK_NOTE}; {path} holds no measurement")
        return path

    def _write(self, text: str) -> Path:
        with ExitStack() as stack:
            if path := self._out:
                stack.enter_context(lock_file(path))
            else:
                may_replace = partial(_is_superseded, text=text)
                path = stack.enter_context(claim_name(MACHINE_FILE, "", may_replace, self._log))
            back_up(path, self._log)
            write_text(path, text)
        self._partial_file.remove_partial()
        return path

    def _write_only_links(self) -> Path:
        """Write the links to their own file, since a profile without kernels is no device."""
        if not self._links.sections:
            raise UnrunnableError("no benchmark fit in the budget; raise --budget")
        with claim_name(self._links_path, log=self._log) as path:
            self._log(f"no kernel fit in the budget; use {path} as cluster.profile")
            self._links.write(path, is_complete=self._machine.is_complete)
        return path

    def _complete_device(self) -> None:
        """Add what needs measured kernels: the memory overhead, and an unlisted device's links."""
        if not self._machine.memory_overhead:
            overhead = get_device(self._machine.device).memory_overhead()
            self._machine = self._machine._replace(memory_overhead=overhead)
        if self._link_sections and not self._machine.catalogue_device:
            without_links = self._machine._replace(sweeps=self._nonempty_sweeps())
            self._link_sections = self._links.refit(format_machine_profile(without_links))

    def _measure_overheads(self) -> None:
        """Measure host overheads. Those of collectives need two local ranks and their link."""
        device = self._machine.device
        dtypes = list(self._nonempty_sweeps())
        has_two_ranks = bool(self._link_sections) and not detect_launch()
        if device == "cpu" and not (has_two_ranks and "fp32" in dtypes):
            return
        num_ranks = 2 if has_two_ranks else 1
        cores = sample_supply(num_ranks)
        if cores and cores.is_busy:  # unlike kernels, these need the wall clock
            self._log(f"warning: host times are not measured, as {cores.describe()}")
            return
        try:
            constants = measure_overheads(
                lambda trial_constants: self._format_profile(overheads=trial_constants),
                device,
                "fp32" if device == "cpu" else dtypes[0],
                num_ranks,
                self._core_speed,
            )
        except RehearsalError as error:  # the kernels and links are still worth writing
            self._log(f"warning: host times are not measured: {error}")
            return
        self._machine = self._machine._replace(overhead_constants=constants)
        self._log(f"host times and contention: {len(constants)} constants")

    def _measure_clock(self) -> None:
        """Measure the clock within a step, if the GPU has one that its power limit lowers."""
        name = self._machine.catalogue_device
        dtypes = [dtype for dtype in self._nonempty_sweeps() if dtype not in FULL_PRECISIONS]
        if not (name and dtypes and is_power_limited(load_device(name))):
            return
        get_device(self._machine.device).empty_cache()
        slowdown = measure_clock_slowdown(self._format_profile(), self._machine.device, dtypes[0])
        self._machine = self._machine._replace(clock_slowdown=slowdown)
        self._log(f"kernels at the power limit: site.clock = {slowdown:.2f}")

    def _nonempty_sweeps(self) -> dict[str, KernelSweep]:
        return {name: sweep for name, sweep in self._sweeps.items() if sweep.measurements}

    def _format_profile(
        self, *, is_complete: bool = False, overheads: ProfileConstants | None = None
    ) -> str:
        sweeps = {name: sweep.at_mean_speed() for name, sweep in self._nonempty_sweeps().items()}
        machine = self._machine._replace(
            sweeps=sweeps,
            links=self._link_sections.get("links", {}),
            networks=self._link_sections.get("networks", ()),
        )
        if overheads is not None:
            machine = machine._replace(overhead_constants=overheads)
        return format_machine_profile(machine._replace(is_complete=is_complete))

    def _format_file(self, *, is_complete: bool = False) -> str:
        """Format the profile to store. That of the mock GPU holds nothing that it measured."""
        if not is_mock_device(self._machine.name):
            return self._format_profile(is_complete=is_complete)

        # Only `_format_profile` adds the kernel sweeps. The machine's record holds the rest.
        nothing: dict[str, Any] = {
            "link_timings": (),
            "memory_overhead": 0.0,
            "overhead_constants": None,
            "clock_slowdown": None,
        }
        return format_machine_profile(self._machine._replace(is_complete=is_complete, **nothing))

    def _log_and_save(self, line: str) -> None:
        self._log(line)
        if self._nonempty_sweeps():
            self._partial_file.autosave(self._format_file)


@contextmanager
def background_load(num_processes: Count, grid: str) -> Iterator[None]:
    """Run the benchmark grid in a loop in other processes while in the context."""
    context = multiprocessing.get_context("spawn")
    with block_termination_signals():
        started = context.Semaphore(0)  # starts the resource tracker, another child
    processes = [
        context.Process(
            target=run_as_child, args=(__name__, "_run_benchmarks", grid, started), daemon=True
        )
        for _ in range(int(num_processes))
    ]
    try:
        with block_termination_signals():
            for process in processes:
                process.start()
        for _ in processes:
            started.acquire(timeout=_STARTUP_TIMEOUT)
        yield
    finally:
        for process in processes:
            if process.pid is not None:
                process.kill()
                process.join()


def _run_benchmarks(grid: str, started: Semaphore) -> None:
    """Run benchmarks until killed."""
    reduce_timing_noise()
    started.release()
    while True:
        KernelSweep(timer=BenchmarkTimer("cpu"), log=lambda _: None).run(GRIDS[grid])
