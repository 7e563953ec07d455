"""Count the Python function calls of commands, and a few kinds of work that explain them.

`python -m tests.work.counting COMMAND...` prints the counts as JSON. Each command runs in a fork
of a process that has only imported modules, with an empty cache on disk, without worker processes
and without a deadline. Its counts thus depend neither on other commands nor on the load.
"""

import cProfile
import gc
import io
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import chdir, redirect_stderr, redirect_stdout
from functools import wraps
from multiprocessing import get_context
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.programs.command_line import build_parser
from tests.work.notebook_questions import QUESTIONS

ROOT = Path(__file__).parents[2]
CALLS = "function calls"
START_UP = "a small report with all its imports"
_NETWORK, _WORKERS = "engines.network", "prediction.workers"
# Their imports would dilute each count, and Matplotlib's depends on the machine's fonts.
_PRELOADED_MODULES = (
    "rehearsal.simulator.api",
    "rehearsal.simulator.analyses.scaling",
    "rehearsal.simulator.analyses.search",
    f"rehearsal.simulator.{_WORKERS}.workers_prediction",
    "matplotlib.figure",
    "networkx",
    "pandas",
)


class Probe(NamedTuple):
    """A function below `rehearsal.simulator`, and the work that one call of it stands for.

    Fields:
        amount: Maps the call's positional arguments to the work, once the call has returned.
    """

    counter: str
    target: str
    amount: Callable[..., int] = lambda *_: 1


PROBES = (
    # These tell more simulations from slower ones.
    Probe("simulated steps", "prediction.step.simulated_step:run_ops"),
    Probe("simulated steps", "prediction.background_traffic:simulate_contended"),
    Probe("queued layouts", "analyses.search.candidate_queue:CandidateQueue.advance"),
    Probe(
        "worker steps",
        f"{_WORKERS}.worker_simulation:WorkerSimulation.run_workers",
        lambda simulation, *_: sum(worker.steps for worker in simulation.workers),
    ),
    # NumPy does this work, so it can grow without any further call.
    Probe("flows in solves", f"{_NETWORK}.fair_rates:progressive_fill", lambda f, _: len(f.weight)),
)


def count_work(commands):
    """Return the counts of `START_UP`, and of each command line or name in `QUESTIONS`."""
    program = [sys.executable, "-m", __spec__.name, *commands]
    # Threads do not survive a fork, and the order of a set decides when a loop ends early.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0"}
    output = subprocess.check_output(program, cwd=ROOT, env=environment)
    return dict(zip([START_UP, *commands], json.loads(output), strict=True))


def count_calls(function, *arguments):
    """Call a function, and return the number of Python function calls that this took."""
    profiler = cProfile.Profile(subcalls=False, builtins=False)
    profiler.runcall(function, *arguments)
    # Python 3.14 lists built-in functions in any case, with a string in place of their code.
    return sum(entry.callcount for entry in profiler.getstats() if not isinstance(entry.code, str))


def _replace(target, wrap):
    """Wrap a method, or a function in all modules that have imported it."""
    module, _, path = f"rehearsal.simulator.{target}".partition(":")
    class_name, _, name = path.rpartition(".")
    owner = resolve_name(f"{module}:{class_name}")
    original = getattr(owner, name)
    wrapper = wraps(original)(wrap(original))
    modules = [each for key, each in sys.modules.items() if key.startswith("rehearsal.")]
    for holder in [owner] if class_name else modules:
        for alias in [key for key, value in vars(holder).items() if value is original]:
            setattr(holder, alias, wrapper)


def _install_probe(probe, counts):
    def wrap(function):
        def counted(*arguments, **options):
            result = function(*arguments, **options)
            counts[probe.counter] += probe.amount(*arguments)
            return result

        return counted

    _replace(probe.target, wrap)


def _run_command_line(command):
    output = io.StringIO()
    try:
        with redirect_stdout(output), redirect_stderr(output):
            resolve_name("rehearsal.simulator.cli:main")(shlex.split(command)[1:])
    except SystemExit as error:
        if error.code:
            raise RuntimeError(f"`{command}` failed:\n{output.getvalue()}") from None


def _count_question(ask):
    """Count the DataFrame on its own, since a rise there can be small against the answer."""
    results = []
    calls = count_calls(lambda: results.append(ask()))
    (result,) = results
    calls += count_calls(result.text)
    return {CALLS: calls, f"{CALLS} of the DataFrame": count_calls(result.to_pandas)}


def _count_calls_of_command(command):
    """Run a command in this process, which is then of no further use, and count its calls."""
    time.monotonic = lambda: 0.0
    with TemporaryDirectory() as folder, chdir(folder):
        os.environ["XDG_CACHE_HOME"] = folder
        for source in ("plans", "tests/work"):
            shutil.copytree(ROOT / source, source)
        if command in QUESTIONS:
            return _count_question(QUESTIONS[command])
        return {CALLS: count_calls(_run_command_line, command)}


def _count_with_probes(command):
    counts = Counter()
    for probe in PROBES:
        _install_probe(probe, counts)
    _replace("prediction.sweeping.executor:SweepExecutor._get_backend", lambda _: lambda _: None)
    calls = _count_calls_of_command(command)
    return calls | counts


def _map_in_forks(function, commands):
    with get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        return pool.map(function, commands, chunksize=1)


if __name__ == "__main__":
    parser = build_parser(__doc__)
    parser.add_argument("commands", metavar="COMMAND", nargs="*")
    options = parser.parse_args()
    gc.disable()  # the processes are short-lived
    start_up = _map_in_forks(_count_calls_of_command, ["simulate tests/work/small-gpt.toml"])
    for module_name in _PRELOADED_MODULES:
        resolve_name(module_name)
    # Matplotlib scores every installed font for each style of text, so it keeps only its own.
    fonts = resolve_name("matplotlib.font_manager:fontManager")
    fonts.ttflist = [font for font in fonts.ttflist if "mpl-data" in font.fname]
    json.dump(start_up + _map_in_forks(_count_with_probes, options.commands), sys.stdout)
