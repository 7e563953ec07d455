"""Training libraries: their defaults, and the layouts that they can launch.

`training.library` names a record in `LIBRARIES`. Its defaults fill in the keys that a
plan does not set, and `unsupported` checks a plan against what it supports.
"""

from rehearsal.simulator.planning.libraries.applying import (
    library_defaults,
    with_library,
    with_library_named,
)
from rehearsal.simulator.planning.libraries.records import LIBRARIES, LibraryRecord, unsupported

__all__ = [
    "LIBRARIES",
    "LibraryRecord",
    "library_defaults",
    "unsupported",
    "with_library",
    "with_library_named",
]
