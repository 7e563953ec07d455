"""The commands whose work is counted, and their stored counts."""

import re
import sysconfig
import tomllib
from pathlib import Path

from tests.work.counting import CALLS, ROOT
from tests.work.notebook_questions import QUESTIONS

COUNTS_FILE = Path(__file__).with_name("counts.toml")
STORE_COMMAND = "python -m tests.work"
TOLERANCE = 1.15
PYTHON_VERSION = sysconfig.get_python_version()

_GPT, _MLP = "simulate scale tests/work/small-gpt.toml", "simulate scale tests/work/cpu-mlp.toml"
_GRAPHS = "--over network.topology=switch,random"
_WORKERS = f"{_GPT} --over network.topology=switch,ring --set nodes=4"
_EXPANDED = "simulate tests/work/small-gpt.toml --expand --set network.topology=random"
_THRESHOLD = '--over "network.bandwidth=25..800 Gbit/s" --within throughput=90%'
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
# These predict an example, which a user first writes with `simulate init`.
_README_PREDICTION = re.compile(
    r"^(simulate (?:scale |search )?)(\S+\.toml[^#\n]*?) *(?:#.*)?$", re.MULTILINE
)
README_COMMANDS = [
    verb + re.sub(r"\S+\.toml", r"plans/\g<0>", arguments)
    for verb, arguments in _README_PREDICTION.findall((ROOT / "README.md").read_text("utf-8"))
]
COMMANDS = (
    *README_COMMANDS,
    "simulate search plans/llama3-70b-64gpu.toml",
    "simulate scale plans/llama3-70b-64gpu.toml --over nodes=8..64",
    f"simulate scale plans/llama3-8b-128gpu-fsdp.toml {_THRESHOLD} --plot threshold.svg",
    "simulate tests/work/stale-workers.toml",
    *SWEEP_BY_SCHEME.values(),
    f"{_GPT} --over period=4,8 --set scheme=elastic-averaging --json",  # has standard errors
    f"{_EXPANDED} --set scheme=parameter-server",  # has every message
    *QUESTIONS,
)


def load_counts():
    """Return the version of Python that stored the counts, and the counts of each command."""
    counts = tomllib.loads(COUNTS_FILE.read_text("utf-8"))
    python_version = counts.pop("python")
    return python_version, counts


def compare_counts(stored, counted, stored_python):
    """Return descriptions of the counts that rose, and of those that fell.

    Calls compare only within one version of Python, since 3.12, for example, inlines
    comprehensions.
    """
    risen, fallen = [], []
    for name in sorted(stored.keys() | counted.keys()):
        if name.startswith(CALLS) and stored_python != PYTHON_VERSION:
            continue
        old = stored.get(name, 0)
        new = counted.get(name, 0)
        change = f"{name}: {old:,} -> {new:,}"
        if new >= TOLERANCE * old:
            risen.append(change)
        elif old >= TOLERANCE * new:
            fallen.append(change)
    return risen, fallen
