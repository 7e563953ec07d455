"""Profiles of every kind that `calibrate` writes, and plans that use them.

The current code fits most of them to made-up measurements, once per process and only when a plan
needs one. Benchmarks of a real machine, and the formats of earlier releases, are stored.
"""

import io
import tomllib
from collections.abc import Callable
from contextlib import redirect_stderr
from functools import cache, partial
from hashlib import sha256
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import NamedTuple

from rehearsal import calibrate, calibrate_links, simulate
from tests.oracles.data_sheets import FILES, LINE_RATE_GBITS, MACHINE_FILE
from tests.oracles.simulator_access import load
from tests.oracles.transfer_bounds import GBIT, to_rate, to_seconds

PROFILE_KEY = "cluster.profile"
STORED = FILES / "inputs" / "profiles"
FROM_TRAINING = FILES.parent / "calibration" / "from_training"
SIZES = (2**10, 2**16, 2**22, 2**26, 2**30)
JOB = {
    "model.name": "gpt2",
    "model.layers": 2,
    "batch.micro": 2,
    "batch.global": 16,
    "cluster.device": "a100-sxm4-80gb",
    "cluster.nodes": 1,
    "cluster.gpus_per_node": 2,
}
ON_TWO_NODES = {"cluster.nodes": 2, "cluster.network.link": "roce-25"}
ACROSS_SITES = ON_TWO_NODES | {
    "batch.global": 4,
    "cluster.gpus_per_node": 1,
    "cluster.sites.count": 2,
    "cluster.sites.bandwidth": "2 Gbit/s",
    "cluster.sites.latency": "5 ms",
}
WITH_ROLLOUT = {
    "training.objective": "grpo",
    "rollout.prompts": 4,
    "rollout.samples_per_prompt": 4,
    "rollout.tensor": 1,
    "rollout.prompt_length": 50,
    "rollout.response_length": 50,
    "rollout.max_response_length": 128,
}


class Log(NamedTuple):
    """An nccl-tests log of A100 nodes, whose times are `latency` plus a ring's bytes at `rate`."""

    nodes: int
    gpus: int
    latency: float
    rate: float
    test: str = "all_reduce"
    sizes: tuple[int, ...] = SIZES

    def format(self):
        ranks = self.nodes * self.gpus
        lines = [f"# Collective test starting: {self.test}_perf"]
        for rank in range(ranks):
            node, device = divmod(rank, self.gpus)
            lines.append(f"# Rank {rank} Pid 1 on n{node} device {device} [0] A100-SXM4-80GB")
        bus_factor = (2 if self.test == "all_reduce" else 1) * (1 - 1 / ranks)
        for size in self.sizes:
            time = self.latency + bus_factor * size / self.rate
            rates = f"{size / time / 1e9:.4f} {bus_factor * size / time / 1e9:.4f}"
            lines.append(f"{size} {size // 4} float sum -1 {1e6 * time:.2f} {rates} 0")
        return "\n".join(lines)


def fit_logs(logs, out, **overrides):
    """Write the profile of `calibrate --from-nccl-tests`."""
    paths = [out.with_name(f"{index}.log") for index in range(len(logs))]
    for path, log in zip(paths, logs, strict=True):
        path.write_text(log.format())
    calibrate_links(paths, out, overrides=overrides)


def fit_measurements(slowdowns, out, profile=None):
    """Write the profile of runs of `JOB` with other keys, which are slower than predicted."""
    runs = []
    for keys, slowdown in slowdowns:
        plan = load(JOB | keys | ({PROFILE_KEY: get_profile(profile)} if profile else {}))
        runs.append((plan, slowdown * simulate(plan).step_time_s))
    calibrate(runs, target=runs[0][0], trust_runs=True).save(out)


def fit_one_rank(out):
    """Write the profile of a one-rank job, whose GEMMs and host were slower than predicted."""
    plan = load(JOB | {"training.library": "megatron-lm"})
    calibrate([(plan, STORED / "one-rank.json")]).save(out)


class ProfileKind(NamedTuple):
    """A stored profile or a function that writes one, and the worst that its measurement showed.

    Fields:
        rate: The lowest between two nodes, in B/s.
        latency: The longest of a small message, in seconds.
        slowdown: The largest factor on a typical site's time.
    """

    source: Path | Callable
    rate: float = inf
    latency: float = 0.0
    slowdown: float = 1.0


def _from_logs(*logs, **overrides):
    rate = min(log.rate for log in logs)
    latency = max(log.latency for log in logs)
    return ProfileKind(partial(fit_logs, logs, **overrides), rate, latency)


def _from_runs(*slowdowns, profile=None):
    # A fit may blame the network alone for the time that a run has lost.
    return ProfileKind(
        partial(fit_measurements, slowdowns, profile=profile), 1e9, 60e-6, slowdown=3.0
    )


PROFILE_KINDS = {
    "log-of-one-node": _from_logs(Log(1, 4, 25e-6, 150e9)),
    "log-of-two-nodes": _from_logs(Log(2, 4, 60e-6, 2.5e9), link="roce-25", nics_per_node=1),
    "log-of-an-unnamed-link": _from_logs(Log(4, 1, 90e-6, 1e9)),
    "log-of-large-messages": _from_logs(Log(2, 2, 60e-6, 10e9, sizes=(2**30,)), link="roce-100"),
    "log-with-a-stated-latency": _from_logs(
        Log(2, 1, 700e-6, 1e9), link="roce-10", **{"cluster.network.latency": "200 us"}
    ),
    "log-over-tcp": _from_logs(Log(2, 2, 250e-6, 0.9e9), link="ethernet-10"),
    "logs-of-a-fabric": _from_logs(
        Log(2, 2, 50e-6, 10e9, "all_gather"),
        Log(8, 2, 300e-6, 4e9, "all_gather"),
        link="roce-100",
        nics_per_node=1,
    ),
    "gloo-links": ProfileKind(STORED / "gloo-links.toml", 100e6, 12e-3),
    "nccl-links": ProfileKind(STORED / "nccl-links.toml", 2.5e9, 80e-6),
    "one-run": _from_runs(({}, 1.2)),
    "two-runs": _from_runs(({}, 1.1), (ON_TWO_NODES, 1.5)),
    "run-after-a-log": _from_runs((ON_TWO_NODES, 1.3), profile="log-of-two-nodes"),
    "run-across-sites": _from_runs((ACROSS_SITES, 1.4)),
    "rl-run": _from_runs((WITH_ROLLOUT, 1.3)),
    "one-rank": ProfileKind(fit_one_rank),
    # Its messages within a node took 30 ms, on a busy CPU.
    "machine": ProfileKind(Path(MACHINE_FILE), slowdown=1000.0),
    "log-format-1": ProfileKind(STORED / "log-format-1.toml", latency=50e-6),
    "fabric-format-4": ProfileKind(STORED / "fabric-format-4.toml", latency=120e-6),
    "log-format-8": ProfileKind(STORED / "log-format-8.toml", 5e9, 50e-6),
    "runs-format-1": ProfileKind(FROM_TRAINING / "site-format-1.toml", slowdown=3.0),
    "rl-format-3": ProfileKind(FROM_TRAINING / "rl-format-3.toml"),
    "tcp-run-format-5": ProfileKind(STORED / "tcp-run-format-5.toml", slowdown=3.0),
}
_kinds_by_path = {}


@cache
def get_profile(name):
    """Return the path of a profile. A fitted one stays in the folder for temporary files."""
    kind = PROFILE_KINDS[name]
    path = kind.source
    if callable(kind.source):
        folder = Path(gettempdir(), "rehearsal-fitted-profiles")
        folder.mkdir(exist_ok=True)
        with TemporaryDirectory(dir=folder) as scratch, redirect_stderr(io.StringIO()):
            out = Path(scratch, "profile.toml")
            kind.source(out)
            path = out.replace(folder / f"{name}-{sha256(out.read_bytes()).hexdigest()[:8]}.toml")
    _kinds_by_path[str(path)] = kind
    return str(path)


def find_profile_kind(plan):
    """Return the kind of a plan's fitted profile, or None if it has none."""
    return _kinds_by_path.get(plan.get(PROFILE_KEY))


def list_benchmarks(plan):
    """Return the `[[networks]]` of a plan's fitted profile that have the transport of its link."""
    if find_profile_kind(plan) is None:
        return []
    networks = tomllib.loads(Path(plan[PROFILE_KEY]).read_text()).get("networks", ())
    return [each for each in networks if each["link"].startswith("ethernet") == uses_tcp(plan)]


def uses_tcp(plan):
    return plan["cluster.network.link"].startswith("ethernet")


def covers_both_links(first, second):
    """Return whether two plans have no fitted profile, or one whose rate holds for both links."""
    if find_profile_kind(first) is None:
        return True
    return bool(list_benchmarks(first) and list_benchmarks(second))


def with_measured_network(plan):
    """Return a plan that states the worst rate and latency of its profile, for upper bounds."""
    kind = find_profile_kind(plan)
    if kind is None or "cluster.network.link" not in plan:
        return plan
    line_rate = f"{LINE_RATE_GBITS[plan['cluster.network.link']]} Gbit/s"
    rate = min(to_rate(plan.get("cluster.network.bandwidth", line_rate)), kind.rate)
    latency = to_seconds(plan.get("cluster.network.latency", "0 s")) + kind.latency
    keys = {"bandwidth": f"{rate / GBIT} Gbit/s", "latency": f"{latency} s"}
    return plan | {f"cluster.network.{key}": value for key, value in keys.items()}
