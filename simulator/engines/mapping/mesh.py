"""Which devices take part in a message: the mesh's coordinates written out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from rehearsal.simulator.primitives.mesh import Degrees, Span, group_of, members
from rehearsal.simulator.primitives.workload import Message, Role
from rehearsal.topologies.graphs.arrays import Integers

Group = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Mesh:
    """The lengths of the mesh axes, and where its first rank sits.

    Fields:
        degrees: ranks of each axis [1].
        first: device of rank 0; another job may have those before it.
    """

    degrees: Degrees
    first: int = 0

    def device(self, pipeline: int, place: int) -> int:
        """Device of a rank, given by its place in its stage's plane."""
        return self.first + self.degrees.device(pipeline, place)

    def groups(self, message: Message, roles: Sequence[Role]) -> list[Group]:
        """Groups that send a message at once, devices in rank order.

        Args:
            message: collective or transfer.
            roles: that start it; one that stands for many ranks stands for the
                groups of all of them.
        """
        role = roles[0]
        stages: tuple[int, ...] = (role.pipeline,)
        if message.axis == "model":
            stages = tuple(range(int(self.degrees.pipeline)))
        elif message.axis == "embedding":
            stages = (0, int(self.degrees.pipeline) - 1)
        elif message.axis == "pipeline":
            stages = message.pair
        is_folded = role.multiplicity > 1
        place = None if is_folded else self.degrees.place(role)
        return list(_groups(self, self.degrees.span(message.axis), stages, place))


@lru_cache(maxsize=256)
def _groups(
    mesh: Mesh, span: Span, stages: tuple[int, ...], place: int | None
) -> tuple[Group, ...]:
    """Groups of a span, each in all of some stages.

    Args:
        mesh: of the devices.
        span: of a group in a stage.
        stages: that take part.
        place: of a rank whose group alone is asked for.
    """
    plane = int(mesh.degrees.plane)
    places = _members(span, plane) if place is None else np.array([group_of(span, place)])
    devices = [mesh.first + mesh.degrees.device(stage, places) for stage in stages]  # type: ignore[arg-type]  # plain arithmetic, which takes arrays
    return tuple(map(tuple, np.hstack(devices).tolist()))


@lru_cache(maxsize=16)
def _members(span: Span, plane: int) -> Integers:
    """Ranks of all groups in a plane, a row for each."""
    return np.array(members(span, plane))
