"""Loads `rehearsal` from the checkout in an editable install.

`pip install -e` puts `.editable` on the path rather than the repository's root, where
`models`, `topologies` and `tests` would shadow a user's modules of the same names.
"""

import sys
from importlib import util
from pathlib import Path

_spec = util.spec_from_file_location(
    __name__, Path(__file__).parents[2] / "rehearsal" / "__init__.py"
)
assert _spec
assert _spec.loader
sys.modules[__name__] = util.module_from_spec(_spec)
_spec.loader.exec_module(sys.modules[__name__])
