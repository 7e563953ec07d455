"""Small plans for `--compute timed` runs, and finders of leaked processes and namespaces."""

import os
from pathlib import Path

import pytest

from rehearsal.calibration.backend.emulated_network.capabilities import probe_support
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job

needs_emulation = pytest.mark.skipif(
    bool(probe_support().unavailable_reason) or not probe_support().has_fair_queueing,
    reason=probe_support().unavailable_reason or "its kernel has no htb or u32",
)
WIDTH = 64


def make_plan_mapping(topology="ring", hosts=3, rate="100 Mbit/s", microbatch_size=64, **sections):
    """Return a data-parallel MLP plan on an emulated network; `sections` override its TOML."""
    network = {"topology": topology, "link": "ethernet-1", "bandwidth": rate, "multipath": "one"}
    parallelism = sections.get("parallelism", {})
    dp_size = hosts // (parallelism.get("pipeline", 1) * parallelism.get("tensor", 1))
    num_microbatches = sections.pop("num_microbatches", 1)
    return {
        "model": {"family": "mlp", "widths": [WIDTH] * 7},
        "batch": {"global": microbatch_size * num_microbatches * dp_size, "micro": microbatch_size},
        "training": {"precision": "fp32", "optimizer": "sgd"},
        "cluster": {
            "device": "gtx-580",
            "profile": "gloo-emulated",
            "nodes": hosts,
            "network": network,
        },
        **sections,
    }


def make_all_ranks_job(**overrides):
    """Build the job of a `make_plan_mapping` plan, simulating every rank separately."""
    return build_job(
        freeze_plan(Plan.from_mapping(make_plan_mapping(**overrides))), is_folded=False
    )


def network_namespaces():
    """Return the Linux network namespaces that contain at least one process."""
    namespaces = set()
    for proc_dir in Path("/proc").glob("[0-9]*"):
        try:
            namespaces.add(str((proc_dir / "ns" / "net").readlink()))
        except OSError:  # the process has exited, or belongs to another user
            continue
    return namespaces


def pids_with_env_marker(marker):
    """Return the processes whose initial environment contains `marker`."""
    pids = []
    for proc_dir in Path("/proc").glob("[0-9]*"):
        try:
            variables = (proc_dir / "environ").read_bytes().split(b"\0")
        except OSError:
            continue
        if marker.encode() in variables and int(proc_dir.name) != os.getpid():
            pids.append(int(proc_dir.name))
    return pids
