"""`simulate calibrate --links`: benchmark and fit the links of this node or launched job.

The links get at most half of a `--budget` that includes the kernels. They go to `links.toml` if no
kernel fits in the rest.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.processes.launch import is_first_process
from rehearsal.calibration.backend.processes.torchrun import join_launched_job
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import describe_environment
from rehearsal.calibration.machine.kernel_sweep import LogFn, log_to_stderr
from rehearsal.calibration.machine.link_benchmark import (
    LinkBenchmarkOptions,
    LinkBenchmarkResults,
    benchmark_links,
    build_rank_groups,
)
from rehearsal.calibration.machine.link_fitting import (
    TomlTable,
    assumed_cluster,
    fit_link_profile,
    format_measured_rates,
    refit_for_device,
    select_wire_timings,
    with_likely_ethernet,
)
from rehearsal.calibration.machine.profile_writer import format_collective_timing
from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.calibration.nccl_tests.cluster_inference import describe_cluster
from rehearsal.calibration.nccl_tests.links import format_link_profile
from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.text.overrides import parse_override
from rehearsal.simulator.process.atomic_write import AutosavedFile, back_up
from rehearsal.simulator.profiles.profile_schema import PROFILE_FORMAT_VERSION
from rehearsal.units import Seconds

_GLOO_WIRE_PATTERNS = ("send", "all-reduce", "all-gather")  # see `select_wire_timings`


class DeviceUnavailable(RehearsalError):  # noqa: N818 - names a state, not a fault
    """The requested device is not present."""

    exit_code = 5


def calibrate_only_links(  # noqa: PLR0913 - one per command-line option
    out: Path,
    *,
    device: str = "cpu",
    budget: Seconds | None = None,
    is_quick: bool = False,
    changes: Sequence[str] = (),
    log: LogFn = log_to_stderr,
) -> None:
    """Benchmark the links and write their profile; under a launcher, only rank 0 writes.

    Raises:
        UnrunnableError: There is only one rank.
        KeyboardInterrupt, ExecutionError: Re-raised after the links that were measured are written.
    """
    links = LinkCalibration(device, changes, log)
    if not links.groups:
        raise UnrunnableError(
            "--links needs two ranks; launch it on two nodes with torchrun or srun"
        )
    _check_changes(changes, links.cluster)
    options = LinkBenchmarkOptions(is_quick=is_quick)
    if budget is not None:
        options = options._replace(group_budget=budget / len(links.groups))
    if device == "cpu":
        options = options._replace(patterns=_GLOO_WIRE_PATTERNS)
    links.measure(options)
    failure = links.results.failure
    if links.sections:
        links.write(out, is_complete=failure is None)
    if failure:
        raise failure
    if links.is_rank_zero and links.groups[-1].num_nodes == 1:
        log("between nodes: not measured; launch this command on two nodes with torchrun or srun")


def _check_changes(changes: Sequence[str], cluster: TomlTable) -> None:
    """Refuse the keys that a benchmark would ignore."""
    for override in map(parse_override, changes):
        name = override.key.removeprefix("cluster.")
        if name == "profile":
            hint = "benchmark first, and then give its profile to --from-run as cluster.profile"
            issue = PlanIssue(override.key, "cannot be extended by a benchmark", hint)
            raise PlanError([issue], "the command line")
        if name in {"nodes", "gpus_per_node"} and override.value != cluster[name]:
            issue = PlanIssue(override.key, f"is {cluster[name]} in this benchmark", "remove it")
            raise PlanError([issue], "the command line")


class LinkCalibration:
    """This process's part in the calibration of the links.

    Fields:
        world: The torchrun or srun job, if any.
        gpu_name: Empty on CPUs.
        cluster: The `[cluster]` that is assumed of the ranks.
        sections: The fitted profile of links. Empty without timings, as on ranks other than 0.
    """

    def __init__(self, device: str, changes: Sequence[str], log: LogFn) -> None:
        """Join the launched job, and select this rank's device.

        Raises:
            DeviceUnavailable: There is no GPU.
            PlanError: `changes` do not describe these ranks.
        """
        hardware = get_device(device)
        if not hardware.device_count():
            raise DeviceUnavailable("torch finds no NVIDIA GPU")
        self._device = device
        self._changes = changes
        self._log = log
        self.is_rank_zero = is_first_process()
        self.world = join_launched_job()
        hardware.set_device(self.world.local_rank if self.world else 0)
        self.gpu_name = "" if device == "cpu" else hardware.name()
        self.groups = build_rank_groups(device, self.world)
        self.cluster = assumed_cluster(self.gpu_name, self.groups, changes)
        self.results = LinkBenchmarkResults()
        self.sections: TomlTable = {}

    def measure(self, options: LinkBenchmarkOptions) -> None:
        """Benchmark the links, and fit what was measured even if the benchmark ends early."""
        self.results = benchmark_links(self._device, options, self.world, self._log)
        if not self.results.timings:
            return
        try:
            self._fit()
        except KeyboardInterrupt as interrupt:  # torchrun stops this rank soon after another fails
            self.results = self.results._replace(failure=interrupt)
            self._fit()

    def _fit(self) -> None:
        timings = self.results.timings
        last = timings[-1]
        cluster = f"{last.ranks} CPU ranks on {pluralize(last.nodes, 'node')}, over TCP"
        if self.gpu_name:
            cluster = describe_cluster(self.cluster)
        self._log(f"links: fitting {len(timings)} {last.backend} timings of {cluster}")

        # The mock GPU's timings measure nothing, so their rates are not printed.
        log: LogFn = (lambda _: None) if is_mock_device(self.gpu_name) else self._log
        for line in format_measured_rates(timings):
            log(line)
        self.cluster = with_likely_ethernet(self.cluster, timings, self._changes)
        wire_timings = select_wire_timings(timings)
        self.sections = fit_link_profile(wire_timings, self.cluster, self._changes, log)

    def refit(self, profile_text: str) -> TomlTable:
        """Return the sections for a CPU or an unknown GPU, given its profile without links."""
        return refit_for_device(self.results.timings, self.cluster, self._changes, profile_text)

    def write(self, out: Path, *, is_complete: bool) -> None:
        """Write the profile of links. An incomplete one goes next to an existing `out`."""
        sections = self.sections | {
            "is_complete": is_complete,
            "conditions": describe_environment(self._device),
            "exchanges": [format_collective_timing(timing) for timing in self.results.timings],
        }
        file = AutosavedFile(out)
        path = file.destination(is_complete=is_complete)
        if is_mock_device(self.gpu_name):
            basis = f"the built-in profile alone, since calibration {MOCK_NOTE}"
            sections = {"format": PROFILE_FORMAT_VERSION, "basis": basis, "base": sections["base"]}
            self._log(f"{MOCK_NOTE}; {path} holds no measurement")
        if is_complete:
            back_up(out, self._log)
        file.finish(format_link_profile(sections, "--links"), is_complete=is_complete)
        if not is_complete:
            self._log(f"the links that were measured so far were written to {path}")
