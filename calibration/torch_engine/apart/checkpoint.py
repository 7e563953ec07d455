"""What workers apart have learnt, in a file from which others go on.

An .npz archive of NumPy: every parameter by its name, and beside them `format`, the
version of this layout, and `steps`, that each worker has done. States of an optimizer
have the numbers of all parameters in a row, as in `states/adam/exp_avg`; those of outer
steps are in `states/outer/`. Format 1 has no states: they begin anew.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from zipfile import BadZipFile

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.process.writing import whole_file

if TYPE_CHECKING:
    import numpy as np

FORMAT = 2
_FORMAT, _STEPS, _STATES = "format", "steps", "states"


class Checkpoint(NamedTuple):
    """What was learnt.

    Fields:
        steps: that each worker has done [1].
        parameters: by their names in the model, in its order.
        states: of optimizers by their names in plans, or `outer`, and by their own.
    """

    steps: int
    parameters: Mapping[str, np.ndarray[Any, Any]]
    states: Mapping[str, dict[str, np.ndarray[Any, Any]]] = {}


def save(path: Path, checkpoint: Checkpoint) -> None:
    """Replace a file at once by a whole new one, which is written beside it."""
    import numpy as np  # noqa: PLC0415 - only ranks and resumed runs need it

    with whole_file(path) as other, other.open("wb") as file:
        numbers = {_FORMAT: FORMAT, _STEPS: checkpoint.steps}
        states = {
            f"{_STATES}/{optimizer}/{name}": row
            for optimizer, rows in checkpoint.states.items()
            for name, row in rows.items()
        }
        arrays: dict[str, Any] = {**numbers, **checkpoint.parameters, **states}
        np.savez(file, **arrays)


def load(path: Path, plan: Plan) -> Checkpoint:
    """What a file has for a plan.

    Raises:
        UnrunnableError: it is no checkpoint, of another format or another network.
    """
    import numpy as np  # noqa: PLC0415 - same

    try:
        with np.load(path, allow_pickle=False) as archive:
            found = dict(archive)
        version, steps = (int(found.pop(name)) for name in (_FORMAT, _STEPS))
        states = _states_in(found)
    except OSError as error:
        raise UnrunnableError(f"--resume {path}: {error.strerror or error}") from None
    except (BadZipFile, EOFError, KeyError, TypeError, ValueError, AttributeError):
        raise UnrunnableError(f"--resume {path}: not a checkpoint file") from None
    if not 1 <= version <= FORMAT:
        raise UnrunnableError(
            f"--resume {path}: the checkpoint has format {version}; this version"
            f" reads format {FORMAT} and older"
        )
    model = plan.build_model()
    count = sum(numbers.size for numbers in found.values())
    if count != model.parameters:
        raise UnrunnableError(
            f"--resume {path}: the checkpoint has {count:,} parameters, but the"
            f" plan's model has {int(model.parameters):,}"
        )
    sizes = {row.size for rows in states.values() for row in rows.values()}
    if not sizes <= {1, count}:
        raise UnrunnableError(
            f"--resume {path}: the saved states do not match a model with {count:,} parameters"
        )
    return Checkpoint(steps, found, states)


def _states_in(
    arrays: dict[str, np.ndarray[Any, Any]],
) -> dict[str, dict[str, np.ndarray[Any, Any]]]:
    """Take states of optimizers out of all arrays of a file."""
    states: dict[str, dict[str, np.ndarray[Any, Any]]] = {}
    for place in [place for place in arrays if place.startswith(f"{_STATES}/")]:
        _, optimizer, name = place.split("/")
        states.setdefault(optimizer, {})[name] = arrays.pop(place)
    return states
