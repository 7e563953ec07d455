"""Run the machine benchmark on a simulated GPU, whose kernels take their simulated times.

The real sweep builds every operator on meta tensors. Only the clock is replaced.
"""

from math import exp
from random import Random
from typing import NamedTuple

from rehearsal.calibration.machine.benchmark_grids import QUICK_GPU_GRID
from rehearsal.calibration.machine.kernel_sweep import KernelSweep
from rehearsal.calibration.machine.link_fitting import assumed_cluster, device_links
from rehearsal.calibration.machine.profile_writer import MachineMeasurements, format_machine_profile
from rehearsal.calibration.machine.timer import CallTiming
from rehearsal.simulator.timing.cost_model import CostModel
from tests.twins.jobs import load

_KERNEL_NOISE = 0.02
_TRANSFORMER_GRID = QUICK_GPU_GRID._replace(channels=(), models=QUICK_GPU_GRID.models[:2])


class SimulatedTimer(NamedTuple):
    """Gives each call the time of its kernels, with a little noise."""

    cost_model: CostModel
    rng: Random
    device: str = "meta"

    def measure(self, calls):
        times = (sum(map(self.cost_model.kernel_time, call.kernels)) for call in calls)
        return [
            CallTiming(time * exp(self.rng.gauss(0, _KERNEL_NOISE)), 20e-6, 0.0) for time in times
        ]


def benchmark_machine(site, device, rng):
    """Return what `simulate calibrate --device cuda` measures on one GPU of a site."""
    job = {"model.name": "llama3-8b", "model.kernels": "eager", "training.framework": "torch"}
    job |= {"batch.global": 1, "batch.micro": 1, "cluster.device": device}
    cost_model = site.build_benchmark_cost_model(load(job))
    timer, sheet = SimulatedTimer(cost_model, rng), cost_model.cluster.device
    sweep = KernelSweep(timer=timer, dtype_name="bf16", log=lambda _: None)
    sweep.run(_TRANSFORMER_GRID)
    return MachineMeasurements(
        name=sheet.name,
        device="cuda",
        memory_bytes=sheet.memory,
        sweeps={"bf16": sweep},
        environment={"date": "2026-01-01"},
        links={},
        device_links=device_links(assumed_cluster(sheet.name, [])),
        catalogue_device=sheet.name,
    )


def save_machine(machine, folder):
    path = folder / "machine.toml"
    path.write_text(format_machine_profile(machine))
    return path
