"""The commands whose work is counted, and their stored counts."""

import re
import tomllib
from pathlib import Path

from tests.work.counting import PRINTED_ROWS, ROOT

COUNTS_FILE = Path(__file__).with_name("counts.toml")
STORE_COMMAND = "python -m tests.work"
# Its square is below 2, so that a doubling fails from any count that passes.
TOLERANCE = 1.4

_GPT, _MLP = "simulate scale tests/work/small-gpt.toml", "simulate scale tests/work/cpu-mlp.toml"
_GRAPHS = "--over network.topology=switch,random"
_WORKERS = f"{_GPT} --over network.topology=switch,ring --set nodes=4"
_EXPANDED = "simulate tests/work/small-gpt.toml --expand --set network.topology=random"
_SETTINGS_BY_SCHEME = {
    "all-reduce": f"{_GPT} {_GRAPHS}",
    "parameter-server": f"{_GPT} {_GRAPHS}",
    "asynchronous": f"{_WORKERS}",
    "downpour": f"{_WORKERS} --set n_push=4 --set n_fetch=4",
    "sandblaster": f"{_WORKERS}",
    "stale-synchronous": f"{_GPT} --over bound=0,2",
    "backup-workers": f"{_GPT} --over backups=0,1",
    "elastic-averaging": f"{_WORKERS} --set period=8",
    "local-sgd": f"{_WORKERS} --set period=8",
    "diloco": f"{_WORKERS} --set period=8",
    "asynchronous-diloco": f"{_WORKERS} --set period=8",
    "gossip": f"{_WORKERS}",
    "hogwild": f"{_MLP} --over cluster.cores=2,4",
    "project-adam": f"{_MLP} --over cluster.nodes=2,4 --set dedicated_servers=true"
    " --set server_device=xeon-x5670 --set copies=1",
}
SWEEP_BY_SCHEME = {
    scheme: f"{command} --set scheme={scheme}" for scheme, command in _SETTINGS_BY_SCHEME.items()
}
README_COMMANDS = re.findall(
    r"^simulate [^#\n]*plans/[^#\n]*[^#\s]", (ROOT / "README.md").read_text("utf-8"), re.MULTILINE
)
COMMANDS = (
    *README_COMMANDS,
    "simulate tests/work/stale-workers.toml",
    *SWEEP_BY_SCHEME.values(),
    f"{_GPT} --over period=4,8 --set scheme=elastic-averaging --json",  # has standard errors
    f"{_EXPANDED} --set scheme=parameter-server",  # has every message
)


def load_counts():
    """Return the stored totals of each command."""
    return tomllib.loads(COUNTS_FILE.read_text("utf-8"))


def compare_counts(stored, counted):
    """Return descriptions of the counts per printed row that rose, and of those that fell."""
    risen, fallen = [], []
    for name in sorted((stored.keys() | counted.keys()) - {PRINTED_ROWS}):
        old, new = (totals.get(name, 0) / totals[PRINTED_ROWS] for totals in (stored, counted))
        if new > TOLERANCE * old or old > TOLERANCE * new:
            (risen if new > old else fallen).append(f"{name} per row: {old:.6g} -> {new:.6g}")
    return risen, fallen
