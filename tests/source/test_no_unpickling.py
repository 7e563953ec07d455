"""Nothing that arrives at a port is unpickled, since a pickle can run any code."""

import re

from tests.paths import ROOT

UNPICKLING = re.compile(
    r"pickle\.(load|Unpickler)|from \w*pickle import|marshal\.load|(torch|joblib|dill)\.load\("
    r"|allow_pickle=True|(gather|broadcast|scatter|send|recv)_object(_list)?\("
    r"|consolidate_state_dict|run_check=True|distributed\.(rpc|checkpoint)"
    r"|\b(Listener|BaseManager|SyncManager)\b|connection\.Client|connection import .*\bClient"
)
# Each of these reads only what its own process wrote, or its parent or child over a socket pair.
PRIVATE_READERS = {
    "calibration/backend/processes/local_world.py",
    "calibration/backend/processes/rank_loop.py",
    "simulator/planning/sections/own_graphs.py",
    "simulator/primitives/scheme_functions/function.py",
}


def test_only_known_files_unpickle_and_none_of_them_has_a_port():
    names = ("calibration", "models", "rehearsal/parsing", "simulator", "tools", "topologies")
    folders = (ROOT / name for name in names)
    paths = [path for folder in folders for path in folder.rglob("*.py*")]
    texts = {
        path.relative_to(ROOT).as_posix(): path.read_text("utf-8")
        for path in paths
        if path.name.endswith((".py", ".py.txt"))  # the second are exported scripts
    }
    assert {name for name, text in texts.items() if UNPICKLING.search(text)} == PRIVATE_READERS
    for name in PRIVATE_READERS:
        assert not re.search(r"AF_INET|create_server|create_connection|\.accept\(", texts[name])
