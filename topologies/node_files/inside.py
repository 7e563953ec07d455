"""What a file says of the inside of a node: who is near whom, and how many NVLinks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.topologies.units import BytesPerSecond

Matrix = tuple[tuple[int, ...], ...]

DISTANCES = ("X", "PIX", "PXB", "PHB", "NODE", "SYS")
"""Names of distances over PCIe, the nearest first: the same end, one PCIe switch,
several, a host bridge, the host bridges of a socket, and the link between sockets."""
PIX, PXB, PHB, NODE, SYS = range(1, len(DISTANCES))

MOST_ENDS = 1_000


class NodeFileError(ValueError):
    """A file that says nothing of a node; the message is `problem; remedy`."""


class Inside(NamedTuple):
    """The inside of a node.

    Fields:
        devices: accelerators [1].
        distance: over PCIe between all ends, devices before adapters; a place in
            `DISTANCES`.
        nvlinks: that join each two devices, also where a switch is between [1].
        speed: of each adapter; 0 where the file does not say, or they differ [B/s].
    """

    devices: int
    distance: Matrix
    nvlinks: Matrix
    speed: BytesPerSecond = 0.0

    @property
    def adapters(self) -> int:
        """Network adapters [1]."""
        return len(self.distance) - self.devices

    @property
    def has_nvlink(self) -> bool:
        """Whether any two devices are joined by NVLink."""
        return any(map(any, self.nvlinks))

    def near_adapters(self) -> int:
        """Adapters than which some device has no nearer one [1]."""
        rows = [row[self.devices :] for row in self.distance[: self.devices]]
        near = {
            adapter for row in rows for adapter, distance in enumerate(row) if distance == min(row)
        }
        return len(near)

    def with_adapters(self, number: int) -> Inside:
        """The same with fewer adapters: the nearest, and not all of one device."""
        rows = self.distance[self.devices :]
        order = sorted(
            range(len(rows)),
            key=lambda each: (
                min(rows[each][: self.devices]),
                _row(rows, each, self.devices)[:each].count(True),
            ),
        )
        kept = sorted(self.devices + each for each in order[:number])
        ends = [*range(self.devices), *kept]
        distance = tuple(tuple(self.distance[a][b] for b in ends) for a in ends)
        return self._replace(distance=distance)


def _row(rows: Sequence[tuple[int, ...]], adapter: int, devices: int) -> list[bool]:
    """Whether each adapter is as far from all devices as this one."""
    return [row[:devices] == rows[adapter][:devices] for row in rows]


class Group(NamedTuple):
    """Devices that NVLink joins, each two of them through others or at once.

    Fields:
        devices: their numbers.
        links: of each to the switch between them; 0 where there is none [1].
    """

    devices: tuple[int, ...]
    links: int


def nvlink_groups(inside: Inside, most: int) -> list[Group]:
    """Devices that NVLink joins, and whether a switch is between them.

    A switch is where devices would need more links than they have to be joined at once.

    Args:
        inside: of the node.
        most: links that a device has [1].

    Raises:
        NodeFileError: devices have more links, and no switch explains it.
    """
    groups = []
    for members in connected(inside.devices, inside.nvlinks):
        counts = {inside.nvlinks[a][b] for a in members for b in members if a != b}
        needed = max(sum(inside.nvlinks[device]) for device in members)
        if len(members) == 1:
            continue
        if needed > most and (len(counts) > 1 or max(counts) > most):
            number = max(counts) if len(counts) == 1 else needed
            raise NodeFileError(
                f"has {number} NVLinks per GPU, but the plan's GPU has {most}; set"
                " cluster.device to that node's GPU"
            )
        groups.append(Group(members, max(counts) if needed > most else 0))
    return groups


def connected(size: int, joined: Sequence[Sequence[int]]) -> list[tuple[int, ...]]:
    """Groups of the first numbers that are joined, directly or through others.

    >>> connected(3, [[0, 0, 1], [0, 0, 0], [1, 0, 0]])
    [(0, 2), (1,)]
    """
    groups, left = [], set(range(size))
    while left:
        members, waiting = set[int](), [min(left)]
        while waiting:
            one = waiting.pop()
            members.add(one)
            left.discard(one)
            near = [other for other in left if joined[one][other]]
            left.difference_update(near)
            waiting += near
        groups.append(tuple(sorted(members)))
    return groups
