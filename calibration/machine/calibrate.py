"""`simulate calibrate`: benchmark this machine and write its calibration profile.

Cores share caches, memory bandwidth and a thermal budget, so a kernel is slower, even in thread
time, while other cores compute. Jobs with a rank on every core are therefore predicted from kernels
measured under `background_load`.
"""

from __future__ import annotations

import math
import multiprocessing
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import groupby
from multiprocessing.synchronize import Semaphore
from pathlib import Path
from typing import Any

from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import describe_environment, reduce_timing_noise
from rehearsal.calibration.machine.benchmark_grids import GRIDS
from rehearsal.calibration.machine.core_speed import CoreSpeed
from rehearsal.calibration.machine.host_overheads import ProfileConstants, measure_overheads
from rehearsal.calibration.machine.kernel_sweep import KernelSweep, LogFn, log_to_stderr
from rehearsal.calibration.machine.link_benchmark import (
    TIMEOUT,
    LinkBenchmarkResults,
    benchmark_links,
    build_rank_groups,
)
from rehearsal.calibration.machine.link_fitting import (
    TomlTable,
    assumed_cluster,
    device_links,
    fit_link_tables,
)
from rehearsal.calibration.machine.profile_writer import MachineMeasurements, format_machine_profile
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.calibration.nccl_tests.cluster_inference import match_catalogue_device
from rehearsal.calibration.torch_engine.errors import RunError
from rehearsal.calibration.torch_engine.processes.cpu_load import check_cpu_load
from rehearsal.calibration.torch_engine.processes.launch import detect_launch
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.process.atomic_write import AutosavedFile, back_up
from rehearsal.simulator.process.child_process import block_termination_signals, run_as_child
from rehearsal.topologies.units import Count, Seconds

_KERNEL_SWEEP_TIMEOUT = timedelta(days=1)  # other ranks wait this long for rank 0

_STARTUP_TIMEOUT: Seconds = 60.0  # for importing torch


class DeviceUnavailable(RehearsalError):  # noqa: N818 - names a state, not a fault
    """The requested device is not present."""

    exit_code = 5


def calibrate(  # noqa: PLR0913 - one per command-line option
    out: Path,
    *,
    device: str = "cpu",
    formats: tuple[str, ...] = (),
    grid: str | None = None,
    budget: Seconds = math.inf,
    with_links: bool = True,
    processes: Count = 1,
    changes: Sequence[str] = (),
    log: LogFn = log_to_stderr,
) -> None:
    """Benchmark this machine's links, then its kernels, and write a calibration profile.

    When the budget ends, the finished measurements are written. After an interrupt or an error they
    are written too, but next to an existing `out`. That partial file is updated throughout, in case
    the process is killed. Under torchrun or srun, all ranks benchmark the links, and only rank 0
    benchmarks kernels and writes.

    Args:
        out: The profile path. An existing file is first copied to `NAME.1.bak`.
        device: `cpu` or `cuda`.
        formats: Dtypes in order of priority. Defaults to all that the device supports.
        grid: Problem sizes, a key of `GRIDS`. Defaults to the device's grid.
        budget: No kernel benchmark starts after this time [s].
        with_links: Whether to benchmark communication.
        processes: How many processes run the CPU benchmarks concurrently.
        changes: Overrides of the assumed links, such as `cluster.network.link=roce-200`.
        log: Receives progress messages.

    Raises:
        KeyboardInterrupt: Re-raised after the finished measurements are written.
        OSError: The file cannot be written.
        DeviceUnavailable: There is no GPU.
        RunError: The link benchmark failed. The kernels are written first.
    """
    hardware = get_device(device)
    if not hardware.device_count():
        raise DeviceUnavailable("torch finds no NVIDIA GPU")
    reduce_timing_noise()
    launch = detect_launch()
    world = LaunchedWorld(launch, TIMEOUT) if launch else None
    hardware.set_device(world.local_rank if world else 0)
    gpu_name = None if device == "cpu" else hardware.name()
    cluster = assumed_cluster(gpu_name, build_rank_groups(device, world), changes)
    is_rank_zero = launch is None or launch.rank == 0
    environment = describe_environment(device) | {"processes": str(processes)}
    if is_rank_zero:
        log(f"this machine: {environment}")
    link_results, failure = LinkBenchmarkResults(), None
    try:
        if with_links:
            link_results = benchmark_links(device, world=world, is_quick=grid == "toy")
    except RunError as error:
        failure = error
        log(f"links: not measured: {error}")
    if is_rank_zero:
        if with_links and not failure:
            log(_format_link_summary(link_results))
        machine = MachineMeasurements(
            name=hardware.name(),
            device=device,
            memory_bytes=hardware.total_memory(),
            sweeps={},
            environment=environment,
            links={},
            link_timings=link_results.timings,
            is_complete=failure is None,
            device_links=device_links(cluster),
            memory_overhead=link_results.memory_overhead,
            catalogue_device=cluster["device"] if match_catalogue_device(gpu_name or "") else "",
        )
        if gpu_name:
            log(_format_device_summary(machine))
        calibration = _MachineCalibration(machine, out, log)
        grid_name = grid or ("cpu" if device == "cpu" else "gpu")
        calibration.run(
            formats or hardware.supported_dtypes(), grid_name, budget, processes, cluster
        )
    if world is not None:
        # A barrier: the other ranks must not exit while rank 0 still benchmarks kernels.
        world.all_gather(None, _KERNEL_SWEEP_TIMEOUT)
    if failure and is_rank_zero:
        raise RunError(f"{out} has kernels but no links: {failure}")


def _format_device_summary(machine: MachineMeasurements) -> str:
    if machine.catalogue_device:
        return f"device: {machine.catalogue_device}, whose profile supplies what is not measured"
    return "device: not in the catalogue, so its profile has no FP8 and no software layer"


def _format_link_summary(link_results: LinkBenchmarkResults) -> str:
    if not link_results.timings:
        return "links: not measured, as there is one rank; use more GPUs or torchrun"
    last_timing = link_results.timings[-1]
    return (
        f"links: {len(link_results.timings)} {last_timing.backend}"
        f" timings of up to {last_timing.ranks}"
        f" ranks on {last_timing.nodes} node{'s' * (last_timing.nodes > 1)}"
    )


class _MachineCalibration:
    """A calibration in progress, whose partial profile is saved as it grows."""

    def __init__(self, machine: MachineMeasurements, out: Path, log: LogFn) -> None:
        self._machine, self._out, self._log = machine, out, log
        self._partial_file = AutosavedFile(out)
        self._sweeps: dict[str, KernelSweep] = {}
        self._link_tables: TomlTable = {}
        self._core_speed = CoreSpeed() if machine.device == "cpu" else None

    def run(
        self,
        dtypes: Sequence[str],
        grid: str,
        budget: Seconds,
        num_processes: Count,
        cluster: TomlTable,
    ) -> None:
        """Benchmark kernels, fit the links and write the profile."""
        deadline, device = time.monotonic() + budget, self._machine.device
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
            if not self._nonempty_sweeps():
                raise KeyboardInterrupt  # noqa: TRY301 - no kernel fit in the budget
            if not self._machine.memory_overhead:
                overhead = get_device(device).memory_overhead()
                self._machine = self._machine._replace(memory_overhead=overhead)
            self._fit_links(cluster)
            has_time_left = time.monotonic() < deadline
            if has_time_left and num_processes == 1 and grid != "toy":
                self._measure_overheads()
        except BaseException:  # Ctrl-C or OOM: keep the measured kernels
            if self._nonempty_sweeps():
                partial_path = self._partial_file.destination(is_complete=False)
                self._partial_file.finish(self._format_file(), is_complete=False)
                self._log(f"interrupted; completed measurements were written to {partial_path}")
            raise
        all_sweeps_complete = all(sweep.is_complete for sweep in self._sweeps.values())
        text = self._format_file(is_complete=all_sweeps_complete and self._machine.is_complete)
        back_up(self._out, self._log)
        self._partial_file.finish(text, is_complete=True)
        if is_mock_device(self._machine.name):
            self._log(f"{MOCK_NOTE}; {self._out} holds no measurement")

    def _fit_links(self, cluster: TomlTable) -> None:
        """Fit the measured links, and log the errors of each fit unless its times are made up."""
        log: LogFn = (lambda _: None) if is_mock_device(self._machine.name) else self._log
        # Intra-node timings come first, and their fit is part of the inter-node fit's profile.
        for _, group_timings in groupby(self._machine.link_timings, lambda row: row.nodes):
            self._link_tables |= fit_link_tables(
                list(group_timings), cluster, self._format_profile(), log
            )

    def _measure_overheads(self) -> None:
        """Measure host overheads. Those of collectives need two local ranks and their link."""
        device, dtypes = self._machine.device, list(self._nonempty_sweeps())
        has_two_ranks = bool(self._link_tables) and not detect_launch()
        if device == "cpu" and not (has_two_ranks and "fp32" in dtypes):
            return
        if warning := check_cpu_load():  # unlike kernels, these need the wall clock
            self._log(f"warning: {warning}, so host times are not measured")
            return
        try:
            constants = measure_overheads(
                lambda trial_constants: self._format_profile(overheads=trial_constants),
                device,
                "fp32" if device == "cpu" else dtypes[0],
                2 if has_two_ranks else 1,
                self._core_speed,
            )
        except RehearsalError as error:  # the kernels and links are still worth writing
            self._log(f"warning: host times are not measured: {error}")
            return
        self._machine = self._machine._replace(overhead_constants=constants)
        self._log(f"host times and contention: {len(constants)} constants")

    def _nonempty_sweeps(self) -> dict[str, KernelSweep]:
        return {name: sweep for name, sweep in self._sweeps.items() if sweep.measurements}

    def _format_profile(
        self, *, is_complete: bool = False, overheads: ProfileConstants | None = None
    ) -> str:
        sweeps = {name: sweep.at_mean_speed() for name, sweep in self._nonempty_sweeps().items()}
        machine = self._machine._replace(sweeps=sweeps, links=self._link_tables)
        if overheads is not None:
            machine = machine._replace(overhead_constants=overheads)
        return format_machine_profile(machine._replace(is_complete=is_complete))

    def _format_file(self, *, is_complete: bool = False) -> str:
        """Format the profile to store. That of the mock GPU holds nothing that it measured."""
        if not is_mock_device(self._machine.name):
            return self._format_profile(is_complete=is_complete)
        nothing: dict[str, Any] = {
            "link_timings": (),
            "memory_overhead": 0.0,
            "overhead_constants": None,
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
