"""Save and load checkpoints of asynchronous and local-update schemes.

A checkpoint is a NumPy .npz archive with every parameter by name, the `format` version and the
`steps` per worker. Optimizer state is flattened over all parameters, as in `states/adam/exp_avg`;
that of DiLoCo's outer optimizer is under `states/outer/`. Resuming from format 1, which lacks
optimizer state, resets the optimizers.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from zipfile import BadZipFile

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.process.atomic_write import atomic_write

if TYPE_CHECKING:
    import numpy as np

FORMAT_VERSION = 2
_FORMAT_KEY = "format"
_STEPS_KEY = "steps"
_STATES_PREFIX = "states"


class TrainingCheckpoint(NamedTuple):
    """Trained parameters and optimizer state.

    Fields:
        steps: Steps completed by each worker.
        parameters: Arrays by name, in model order.
        optimizer_states: Flat arrays by optimizer name (or `outer`) and state name.
    """

    steps: int
    parameters: Mapping[str, np.ndarray[Any, Any]]
    optimizer_states: Mapping[str, dict[str, np.ndarray[Any, Any]]] = {}


def save_checkpoint(path: Path, checkpoint: TrainingCheckpoint) -> None:
    """Write a checkpoint, replacing the file atomically."""
    import numpy as np  # noqa: PLC0415 - only ranks and resumed runs need it

    with atomic_write(path) as temporary_path, temporary_path.open("wb") as file:
        metadata = {_FORMAT_KEY: FORMAT_VERSION, _STEPS_KEY: checkpoint.steps}
        states = {
            f"{_STATES_PREFIX}/{optimizer}/{name}": array
            for optimizer, state in checkpoint.optimizer_states.items()
            for name, array in state.items()
        }
        arrays: dict[str, Any] = {**metadata, **checkpoint.parameters, **states}
        # Write to an open file: given a path, NumPy would append `.npz` to it.
        np.savez(file, **arrays)


def load_checkpoint(path: Path, plan: ResolvedPlan) -> TrainingCheckpoint:
    """Load a checkpoint and check it against the plan's model.

    Raises:
        UnrunnableError: The file is unreadable, or has another format or model.
    """
    import numpy as np  # noqa: PLC0415 - as in `save_checkpoint`

    try:
        with np.load(path, allow_pickle=False) as archive:
            arrays = dict(archive)
        version = int(arrays.pop(_FORMAT_KEY))
        steps = int(arrays.pop(_STEPS_KEY))
        states = _pop_optimizer_states(arrays)
    except OSError as error:
        raise UnrunnableError(f"--resume {path}: {error.strerror or error}") from None
    except (BadZipFile, EOFError, KeyError, TypeError, ValueError, AttributeError):
        raise UnrunnableError(f"--resume {path}: not a checkpoint file") from None
    if not 1 <= version <= FORMAT_VERSION:
        raise UnrunnableError(
            f"--resume {path}: the checkpoint has format {version}; this version"
            f" reads format {FORMAT_VERSION} and older"
        )
    model = plan.built_model
    num_parameters = sum(array.size for array in arrays.values())
    if num_parameters != model.parameters:
        raise UnrunnableError(
            f"--resume {path}: the checkpoint has {num_parameters:,} parameters, but the"
            f" plan's model has {int(model.parameters):,}"
        )
    state_sizes = {array.size for state in states.values() for array in state.values()}
    # Size 1 is the optimizer's step counter.
    if not state_sizes <= {1, num_parameters}:
        raise UnrunnableError(
            f"--resume {path}: the saved states do not match a model with {num_parameters:,}"
            " parameters"
        )
    return TrainingCheckpoint(steps, arrays, states)


def _pop_optimizer_states(
    arrays: dict[str, np.ndarray[Any, Any]],
) -> dict[str, dict[str, np.ndarray[Any, Any]]]:
    """Remove the optimizer state from `arrays` and return it."""
    states: dict[str, dict[str, np.ndarray[Any, Any]]] = {}
    for array_name in [
        array_name for array_name in arrays if array_name.startswith(f"{_STATES_PREFIX}/")
    ]:
        _, optimizer, state_name = array_name.split("/")
        states.setdefault(optimizer, {})[state_name] = arrays.pop(array_name)
    return states
