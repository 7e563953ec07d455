"""`calibrate_machine` and `calibrate_links`: write a profile from benchmarks or nccl-tests logs."""

# ruff: noqa: PLC0415 - only benchmarks need torch, and only stored runs need a refit

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from rehearsal.calibration.backend.private_api import name_untested_releases
from rehearsal.calibration.profile_destination import LINKS_FILE, ProfileDestination, claim_name
from rehearsal.parsing.text_files import decode_text
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue
from rehearsal.simulator.planning.text.overrides import Overrides, to_assignments, to_overrides
from rehearsal.simulator.planning.text.overwrite_protection import check_output_paths, list_inputs
from rehearsal.units import Seconds

if TYPE_CHECKING:
    from rehearsal.calibration.from_training.result import Calibration

_RUNS_HEADER = "[[calibration."


@name_untested_releases("torch")
def calibrate_machine(  # noqa: PLR0913 - public API
    out: str | os.PathLike[str] | None = None,
    *,
    overrides: Overrides | None = None,
    device: str = "cpu",
    formats: Sequence[str] = (),
    processes: int = 1,
    quick: bool = False,
    budget: Seconds | None = None,
    links: bool = False,
) -> Path:
    """Benchmark this machine and write its profile, as `simulate calibrate` does.

    Return the profile's path. If no kernel fits in the budget, that is `links.toml` next to `out`.

    Args:
        out: the profile to write. Default: `machine.toml`, for `cluster.device`; with `links`,
            `links.toml`, for `cluster.profile`. If that file exists, the profile gets a new name,
            unless it repeats the benchmarks of this machine.
        overrides: the links of this cluster, such as `{"link": "infiniband-hdr"}`.
        device: `cpu` for one CPU thread, or `cuda` for a GPU and NCCL between all GPUs.
        formats: data types to benchmark, in order. Default: fp32 on a CPU, else all.
        processes: number of processes that benchmark concurrently.
        quick: benchmark fewer problem sizes.
        budget: approximate time limit of the benchmarks [s].
        links: benchmark only the links; under torchrun or srun, also those between nodes.

    Raises:
        MissingOptional: torch is not installed.
        PlanError: the arguments contradict each other.
    """
    if links and (formats or processes != 1):
        issue = PlanIssue("links", "benchmarks no kernels, so it takes no format or processes")
        raise PlanError([issue], "the request")
    if budget is not None and (budget < 0 or math.isnan(budget)):
        raise PlanError([PlanIssue("budget", "must be at least 0 seconds")], "the request")
    if find_spec("torch") is None:
        raise MissingOptional("torch", "pip install torch")
    from rehearsal.calibration.backend.processes.launch import is_first_process
    from rehearsal.calibration.machine.calibrate import calibrate
    from rehearsal.calibration.machine.link_calibration import calibrate_only_links

    changes = to_assignments(overrides)
    path = Path(out) if out else None
    _check_output(path, (), changes)
    if links:
        needs_name = path is None and is_first_process()  # the others write nothing
        with claim_name(LINKS_FILE) if needs_name else nullcontext(path or LINKS_FILE) as path:
            calibrate_only_links(
                path, device=device, budget=budget, is_quick=quick, changes=changes
            )
        return path
    quick_grid = "quick" if device == "cpu" else "quick-gpu"
    return calibrate(
        path,
        device=device,
        formats=tuple(formats),
        grid=quick_grid if quick else None,
        budget=math.inf if budget is None else budget,
        processes=processes,
        changes=changes,
    )


def calibrate_links(
    logs: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
    out: str | os.PathLike[str] | None = None,
    *,
    overrides: Overrides | None = None,
) -> Calibration | None:
    """Fit link bandwidth and latency to nccl-tests logs, and write the profile.

    If `cluster.profile` in `overrides` was fitted to runs, they are fitted again with the new
    links, and the result describes that fit.

    Args:
        logs: one log or several.
        out: the profile to write; use it as `cluster.profile`. Default: the file that
            `cluster.profile` names, or else `links.toml`, or a new name if that exists.
        overrides: the links of the cluster that produced the logs.

    Raises:
        PlanError: a log is unreadable, or contradicts the links.
    """
    if isinstance(logs, str | os.PathLike):
        logs = [logs]
    paths = [Path(log) for log in logs]
    _, calibration = save_links(paths, Path(out) if out else None, to_assignments(overrides))
    return calibration


def save_links(
    logs: Sequence[Path], out: Path | None, changes: Sequence[str]
) -> tuple[Path, Calibration | None]:
    """Do the work of `calibrate_links`, and also return the profile's path."""
    _check_output(out, logs, changes)
    extended = Path(str(_read_values(changes).get("cluster.profile")))
    if extended.is_file() and _RUNS_HEADER in decode_text(extended.read_bytes(), "replace"):
        from rehearsal.calibration.from_training.entry_point import refit_with_links

        calibration = refit_with_links(extended, logs, changes)
        return calibration.save(out), calibration
    from rehearsal.calibration.from_training.profile_writer import merge_links
    from rehearsal.calibration.nccl_tests import links

    destination = ProfileDestination(LINKS_FILE, str(extended), label=logs[0].stem)
    with TemporaryDirectory() as folder:
        fitted = Path(folder, LINKS_FILE)
        links.fit_log(logs, fitted, changes)
        is_extension = is_toml_path(extended.name)
        text = merge_links(extended, fitted) if is_extension else fitted.read_text("utf-8")
    return destination.save(text, out), None


def _check_output(out: Path | None, logs: Sequence[Path], changes: Sequence[str]) -> None:
    """Refuse to replace a log or a file of the overrides, except the profile that is extended."""
    values = _read_values(changes)
    names = [value for value in values.values() if isinstance(value, str)]
    check_output_paths(list_inputs([*logs, *names], [values.get("cluster.profile")]), out)


def _read_values(changes: Sequence[str]) -> dict[str, Any]:
    return {override.key: override.value for override in to_overrides(changes)}
