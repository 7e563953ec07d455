"""Generated plans that once broke a law obey it now.

Each file in `regression_plans/` starts with a comment on the cause, and has a `[plan]` of dotted
keys. It names a physical `law`, or has the keys of `[worse]` and `[better]` hardware to compare.
`exceptions` lists those that the plan needs. Paths are relative to this directory.
"""

import tomllib
from pathlib import Path

import pytest

from tests.oracles import comparison_laws, physical_laws
from tests.oracles.plan_case import PlanCase

FOLDER = Path(__file__).parent
PATH_KEYS = ("model.file", "cluster.topology_file", "cluster.network.file")


def _with_absolute_paths(keys):
    return keys | {key: str(FOLDER / keys[key]) for key in PATH_KEYS if key in keys}


@pytest.mark.parametrize("name", sorted(path.stem for path in FOLDER.glob("regression_plans/*")))
def test_plan_that_once_broke_a_law_obeys_it(name):
    stored = tomllib.loads((FOLDER / "regression_plans" / f"{name}.toml").read_text())
    case = PlanCase(_with_absolute_paths(stored["plan"]))
    if law_name := stored.get("law"):
        law = getattr(physical_laws, law_name, None) or getattr(comparison_laws, law_name)
        violations = law(case)
    else:
        pair = (_with_absolute_paths(stored.get(side, {})) for side in ("worse", "better"))
        violations = comparison_laws.compare_times(case, *pair)
    assert list(violations) == []
    assert sorted(case.exceptions) == stored.get("exceptions", [])
