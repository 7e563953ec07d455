"""Generated sites, the product's own measurements of them, and what a user's plan makes of those.

A site has a link, a number of NICs, the rate that they reach, and a speed of its kernels. The
user's plan names only the link. The measurements have no noise and come from the model itself, so
they show what calibration loses, and not that the model is right.
"""

import random
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rehearsal import Plan, calibrate, simulate
from rehearsal.calibration.nccl_tests.links import fit_log
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue

LINKS = (
    *("infiniband-ndr", "roce-25", "ethernet-10", "efa-400", "infiniband-hdr", "ethernet-100"),
    *("roce-100", "slingshot-200", "ethernet-25", "infiniband-edr", "tcpxo-200"),
)
NODES = (("h100", 8), ("h100", 4), ("a100", 8), ("a100", 4), ("l40s", 4), ("a100", 1))
SIZES = [2**power for power in range(10, 35, 2)]
PATTERNS = ("all-reduce", "all-gather")
LARGE_JOB = 64  # nodes
MAX_ERROR, MIN_SHARE = 0.1, 0.9


class Site(NamedTuple):
    device: str
    gpus_per_node: int
    network: dict
    compute: float
    job: dict

    @property
    def named(self):
        """What the user's plan says of the network."""
        return {"link": self.network["link"]}

    def cluster(self, nodes, network, profile=None):
        table = {"device": self.device, "nodes": nodes, "gpus_per_node": self.gpus_per_node}
        if network:
            table["network"] = network
        if profile:
            table["profile"] = str(profile)
        return table

    def plan(self, nodes, network, profile=None):
        batch = {"micro": 2, "global": 2 * self.job["accumulation"] * nodes * self.gpus_per_node}
        return Plan.from_mapping(
            {
                "model": {"name": self.job["model"], "sequence_length": 1024, "layers": 8},
                "batch": batch,
                "parallelism": {"zero": self.job["zero"], "recompute": "none"},
                "cluster": self.cluster(nodes, network, profile),
            }
        )

    def step_time(self, nodes, network, profile=None):
        return simulate(self.plan(nodes, network, profile)).step_time_s

    def collective(self, pattern, network, profile=None, size=SIZES[-1], nodes=2):
        tables = {
            "collective": {"pattern": pattern, "size": f"{size} B"},
            "cluster": self.cluster(nodes, network, profile),
        }
        return predict_collective(CollectivePlan.from_mapping(tables))


def generate_site(seed):
    """Return a site. Consecutive seeds go through all links."""
    rng = random.Random(f"site {seed}")
    device, gpus_per_node = rng.choice(NODES)
    link = LINKS[seed % len(LINKS)]
    counts = [count for count in (1, 2, 4, 8) if count <= gpus_per_node]
    network = {"link": link, "nics_per_node": rng.choice(counts)}
    if rng.random() < 0.7:
        rate = rng.uniform(0.3, 1.0) * catalogue.get_link(link).bandwidth
        network["bandwidth"] = f"{rate / 1e9:.3g} GB/s"
    job = {
        "model": rng.choice(["llama3.2-1b", "gpt2", "llama3.2-3b"]),
        "zero": rng.choice([0, 0, 1, 3]),
        "accumulation": rng.choice([1, 2, 4]),
    }
    return Site(device, gpus_per_node, network, round(rng.uniform(0.95, 1.35), 2), job)


def write_true_profile(site, folder):
    path = Path(folder, "truth.toml")
    base = load_device(site.device).profile
    lines = ['basis = "planted"', f'base = "{base}"', "[parameters]"]
    path.write_text("\n".join([*lines, f'"site.compute" = {site.compute}']))
    return path


def fit_to_log(site, folder, stated, patterns=PATTERNS, nodes=2):
    """Fit the site's log of nccl-tests, given some keys of its network, and return the profile."""
    lines = []
    for pattern in patterns:
        lines.append(f"# {pattern.replace('-', '_')}_perf")
        for rank in range(nodes * site.gpus_per_node):
            host, gpu = divmod(rank, site.gpus_per_node)
            lines.append(f"# Rank {rank} Pid 1 on node{host} device {gpu} [0x00] {site.device}")
        for size in SIZES:
            result = site.collective(pattern, site.network, size=size, nodes=nodes)
            figures = f"{1e6 * result.time_s:.2f} {result.algbw / 1e9:.2f} {result.busbw / 1e9:.2f}"
            lines.append(f"{size} {size // 4} float sum -1 {figures} 0 {figures} 0")
    log, profile = Path(folder, "nccl.log"), Path(folder, "links.toml")
    log.write_text("\n".join(lines))
    overrides = [f"cluster.network.{key}={value}" for key, value in stated.items()]
    fit_log([log], profile, overrides, report=lambda _: None)
    return profile


def fit_to_runs(site, folder, stated, node_counts=(1, 2)):
    """Fit the site's steps, given some keys of its network, and return the profile."""
    truth, profile = write_true_profile(site, folder), Path(folder, "site.toml")
    runs = [(site.plan(n, stated), site.step_time(n, site.network, truth)) for n in node_counts]
    calibrate(runs, target=runs[0][0]).save(profile)
    return profile


def score_large_job(seed):
    """Return the errors of a large job's step without a measurement, from a log and from two runs.

    A log cannot show the kernels, so its site has typical ones.
    """
    start_time, site = time.process_time(), generate_site(seed)
    with TemporaryDirectory() as folder:
        truth = site.step_time(LARGE_JOB, site.network, write_true_profile(site, folder))
        cases = {
            "none": (None, truth),
            "log": (fit_to_log(site, folder, site.named), site.step_time(LARGE_JOB, site.network)),
            "runs": (fit_to_runs(site, folder, site.named), truth),
        }
        errors = {
            name: round(site.step_time(LARGE_JOB, site.named, profile) / true_time - 1, 3)
            for name, (profile, true_time) in cases.items()
        }
    cpu_time = round(time.process_time() - start_time, 2)
    return {"seed": seed, "errors": errors, "site": site, "cpu_s": cpu_time}


def summarize_large_jobs(records):
    """Return a report with one line per miss, and whether the target is met."""
    lines, counts = [], {}
    for name in ("none", "log", "runs"):
        misses = [record for record in records if abs(record["errors"][name]) > MAX_ERROR]
        counts[name] = len(records) - len(misses)
        if name != "none":
            lines += [f"{name}: {record}" for record in misses]
    lines.append(f"of {len(records)} sites, within {MAX_ERROR:.0%} on {LARGE_JOB} nodes: {counts}")
    return "\n".join(lines), min(counts["log"], counts["runs"]) >= MIN_SHARE * len(records)
