"""Store measured runs in a profile, with the files that their plans refer to, and load them.

A stored plan has its automatic defaults written out and names no path, so it describes the same
job after its folder has moved or its model file was edited.
"""

from __future__ import annotations

import base64
import hashlib
import re
import tomllib
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.model_setup.model_source import resolve_config_path
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import without_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.file_references import map_paths
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.planning.variants import with_fixed_sizes
from rehearsal.simulator.prediction.intervals.calibration_narrowing import job_sizes
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.topologies.calibrated_runs import CalibratedRun, CalibratedRuns
from rehearsal.topologies.text_files import read_bytes
from rehearsal.topologies.units import Bytes, parse_quantity

_MAX_FILE_SIZE = "100 MB"
_DIGEST_LENGTH = 12
_FILE_KEY = re.compile(rf"[0-9a-f]{{{_DIGEST_LENGTH}}}/(?!\.+$)[^/\0]+")  # a digest and a file name
# No step time depends on these.
_DESCRIPTIVE_KEYS = ("title", "description", "expect", "run", "imported")


class MeasuredPeak(NamedTuple):
    """A plan, and whichever of its peaks were measured, as in `RunMeasurement`."""

    plan: ResolvedPlan
    allocated_bytes: Bytes | None
    reserved_bytes: Bytes | None
    used_bytes: Bytes | None = None


class MeasuredRun(NamedTuple):
    """A plan, the record of running it, and the packed files that the record refers to."""

    plan: ResolvedPlan
    record: CalibratedRun
    files: Mapping[str, str] = {}

    @property
    def peak(self) -> MeasuredPeak:
        """The memory that the run measured."""
        run = self.record
        return MeasuredPeak(self.plan, run.allocated_bytes, run.reserved_bytes, run.used_bytes)


class LoadedRuns(NamedTuple):
    """The runs of a profile that can be fitted again, and the others with the reason.

    Fields:
        mock_peaks: Results of the mock GPU, which join the fit of memory but are not stored.
    """

    runs: list[MeasuredRun]
    skipped: list[tuple[CalibratedRun, str]]
    mock_peaks: Sequence[MeasuredPeak] = ()


def check_and_resolve(plan: Plan) -> ResolvedPlan:
    """Resolve a plan, unless it is too large to simulate."""
    check_simulation_cost(plan)
    return resolve_plan(plan)


def load_stored_runs(stored: CalibratedRuns | None, overrides: Mapping[str, Any]) -> LoadedRuns:
    """Load the runs of a profile, with `overrides` applied to their plans.

    Raises:
        PlanError: A stored plan or file is damaged.
    """
    loaded = LoadedRuns([], [])
    if not stored:
        return loaded
    tables = {"runs": stored.runs, "rl_runs": stored.rl_runs}
    records = {f"{name}[{i}]": run for name, runs in tables.items() for i, run in enumerate(runs)}
    for key, record in records.items():
        # A plan may refer to files that the profile does not hold. If those have changed, the run
        # is skipped. Any other invalid plan means that the profile is damaged.
        outside_paths: list[str] = []
        try:
            plan = _unpack_plan(record.plan, stored, overrides, outside_paths)
        except _DamagedFileError:
            raise
        except (tomllib.TOMLDecodeError, PlanError) as error:
            if outside_paths:
                reason = f"its plan needs {outside_paths[0]}, which is missing or has changed"
                loaded.skipped.append((record, reason))
                continue
            problem = "is not a valid plan: " + str(error).partition("\n")[0]
            hint = "restore the file, or delete that run from it"
            issue = PlanIssue(f"calibration.{key}.plan", problem, hint)
            raise PlanError([issue], "the profile") from None
        num_parameters = job_sizes(plan)["parameters"]
        if outside_paths and record.sizes.get("parameters", num_parameters) != num_parameters:
            loaded.skipped.append((record, f"{outside_paths[0]} now describes another model"))
            continue
        text, files = pack_plan(plan)
        loaded.runs.append(MeasuredRun(plan, record.model_copy(update={"plan": text}), files))
    return loaded


class _DamagedFileError(PlanError):
    """A file that a profile stores cannot be unpacked."""


def pack_plan(plan: ResolvedPlan) -> tuple[str, dict[str, str]]:
    """Return a plan's TOML text without its profile, and its packed files by their new names."""
    files = {}

    def pack(name: str) -> str:
        path = Path(resolve_config_path(name))
        content = read_bytes(path, _MAX_FILE_SIZE)
        key = _file_key(content, path.name)
        files[key] = base64.b64encode(zlib.compress(content)).decode()
        return key

    # With [rollout], a written micro-batch size has another meaning than an automatic one.
    automatic = {} if plan.source.rollout else automatic_values(plan)
    source = without_profile(with_fixed_sizes(plan.source.replace(automatic)))
    tables = tomllib.loads(source.dump())
    tables = {name: table for name, table in tables.items() if name not in _DESCRIPTIVE_KEYS}
    return to_toml(map_paths(tables, pack)), files


def _unpack_plan(
    text: str, stored: CalibratedRuns, overrides: Mapping[str, Any], outside_paths: list[str]
) -> ResolvedPlan:
    """Load a stored plan. Format 1 stored paths; they are appended to `outside_paths`."""
    # A plan keeps the content of its files, so it outlives the folder.
    with TemporaryDirectory() as folder:

        def unpack(key: str) -> str:
            if key not in stored.files and not _FILE_KEY.fullmatch(key):
                outside_paths.append(key)
                return key
            content = _unpack_file(key, stored.files.get(key))
            path = Path(folder, key)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(content)
            return str(path)

        plan = Plan.from_mapping(map_paths(tomllib.loads(text), unpack), overrides)
        # The defaults that are written out must not override the settings that explained the run.
        keys = {each.key for each in stored.settings if each.library == plan.training.library}
        tables = plan.model_dump(exclude_defaults=True)
        changed = {f"{name}.{key}" for name, table in tables.items() if table for key in table}
        return check_and_resolve(
            plan.replace(dict.fromkeys(filter(plan.is_written, keys - changed)))
        )


def _unpack_file(key: str, packed: str | None) -> bytes:
    try:
        max_bytes = int(parse_quantity(_MAX_FILE_SIZE, "B"))
        content = zlib.decompressobj().decompress(base64.b64decode(packed or ""), max_bytes)
    except (ValueError, zlib.error):
        content = None
    if content is None or not _FILE_KEY.fullmatch(key) or key != _file_key(content, Path(key).name):
        problem = f"{key} is {'missing' if packed is None else 'damaged'}"
        issue = PlanIssue("calibration.files", problem, "restore the profile")
        raise _DamagedFileError([issue], "the profile")
    return content


def _file_key(content: bytes, name: str) -> str:
    return f"{hashlib.sha256(content).hexdigest()[:_DIGEST_LENGTH]}/{name}"
