"""Training libraries: their default settings and the parallel layouts they support.

`training.library` names a record in `LIBRARIES`. Its defaults fill in the keys that a plan does not
set, and `check_library_support` checks a plan against it.
"""

from rehearsal.simulator.planning.libraries.registry import (
    LIBRARIES,
    LibraryRecord,
    annotate_library_defaults,
    check_library_support,
    library_defaults,
    with_library_defaults,
)

__all__ = [
    "LIBRARIES",
    "LibraryRecord",
    "annotate_library_defaults",
    "check_library_support",
    "library_defaults",
    "with_library_defaults",
]
