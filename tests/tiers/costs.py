"""Read and write the measured CPU time of each test case.

Test files have unique names, so the table omits their folders and stays valid when they move.
"""

import json
from pathlib import Path
from typing import NamedTuple

COSTS_FILE = Path(__file__).with_name("costs.json")
_VERSION = 1


class Case(NamedTuple):
    """A test case, such as `test_sum[3]` in `test_numbers.py`."""

    file: str
    name: str

    @classmethod
    def from_node_id(cls, node_id):
        path, _, name = node_id.partition("::")
        return cls(path.rpartition("/")[2], name)

    @property
    def function(self):
        """The test function or class, as a case without parameters."""
        return Case(self.file, self.name.partition("[")[0].partition("::")[0])


class Cost(NamedTuple):
    """The CPU time of a case and its child processes, on the reference machine [s].

    Fields:
        shared: The time of the fixtures that it shares with other cases.
    """

    own: float
    shared: float = 0.0


def load_costs():
    """Return the cost of each case, in the order in which a file's cases run."""
    document = json.loads(COSTS_FILE.read_text("utf-8"))
    assert document["version"] == _VERSION
    return {
        Case(file, name): Cost(*times)
        for file, cases in document["files"].items()
        for name, times in cases.items()
    }


def store_costs(costs):
    """Write the table with one line per case, so that git can merge two measurements."""
    lines_by_file = {}
    for case, cost in costs.items():
        times = [round(cost.own, 3)]
        if round(cost.shared, 2):
            times.append(round(cost.shared, 2))
        lines_by_file.setdefault(case.file, []).append(f"{json.dumps(case.name)}: {times}")
    tables = []
    for file, lines in sorted(lines_by_file.items()):
        tables.append(json.dumps(file) + ": {\n" + ",\n".join(lines) + "\n}")
    files = ",\n".join(tables)
    COSTS_FILE.write_text(f'{{"version": {_VERSION}, "files": {{\n{files}\n}}}}\n', "utf-8")


def sum_costs(cases, costs):
    """Return the time of some cases, in which each shared fixture counts once [s]."""
    fixtures = {(case.file, costs[case].shared) for case in cases}
    return sum(costs[case].own for case in cases) + sum(time for _, time in fixtures)
