"""Run `validate` without ranks: each of its jobs takes the time that a made-up site gives it."""

from collections.abc import Mapping
from dataclasses import fields, replace
from types import SimpleNamespace
from typing import NamedTuple, get_args

from rehearsal import simulate
from rehearsal.calibration.backend import runner
from rehearsal.calibration.backend.measuring.measurement import ExecutionMeasurement
from rehearsal.calibration.backend.plan_support.plan_as_run import list_chosen_keys
from rehearsal.calibration.backend.validating import sweep, validation
from rehearsal.calibration.backend.validating.loss_check import LossComparison
from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.component_times import predict_component_times
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.profiles.step_components import KernelClass


class Site(NamedTuple):
    """How a cluster differs from its plans.

    Fields:
        keys: The plan keys that describe it.
        factors: On the site's parameters.
        has_profiler: Whether its runs report the time of each class of kernels.
        host_slowdown: On all times of its hosts.
    """

    keys: Mapping = {}
    factors: Mapping = {}
    has_profiler: bool = True
    host_slowdown: float = 1.0

    def run(self, plan):
        plan = plan.replace(self.keys) if plan.cluster.nodes > 1 and self.keys else plan
        if self.host_slowdown != 1:
            profile = resolve_plan(plan).profile
            names = [each.name for each in fields(profile) if each.name.startswith("host_")]
            names.remove("host_calls")  # multiples of `host_forward`
            times = {name: self.host_slowdown * getattr(profile, name) for name in names}
            return simulate(plan, profile=replace(profile, **times))
        if not self.factors:
            return simulate(plan)
        resolved = resolve_plan(plan)
        values = {**default_parameter_values(), **resolved.profile.parameters}
        values |= {name: factor * values[name] for name, factor in self.factors.items()}
        return simulate(plan, profile=profile_with_parameters(resolved, values))


def with_half_the_rate(plan, **options):
    cluster = plan.build_cluster()
    keys = {"cluster.network.bandwidth": f"{cluster.network.bandwidth / 2} B/s"}
    return Site(keys | {"nics_per_node": int(cluster.nics_per_node)}, **options)


def use_site(monkeypatch, site):
    """Replace the ranks of all runs, and nothing that comes before or after them."""

    def find_ranks(plan, _options):
        return SimpleNamespace(
            count_demanded_cores=lambda: 1,
            all_gather=lambda own: [own],
            num_nodes=plan.cluster.nodes,
            device_names="",
            select_backend=lambda _: "nccl",
            check_cores=str,
            ranks_per_gpu=1,
        )

    def train(_ranks, plan, *_):
        keys = list_chosen_keys(plan)
        environment = {}
        if plan.built_cluster.device.architecture == "hopper" and plan.built_model.shape:
            keys["training.attention_kernel"] = environment["attention"] = "cudnn"
        result = site.run(plan.source.replace(keys))
        times = predict_component_times(result.rounds) if site.has_profiler else {}
        measured = ExecutionMeasurement(
            step_times=(result.step_time_s,) * 5,
            warm_up=3,
            world_size=plan.world_size,
            samples=plan.batch.global_,
            tokens=plan.batch.global_,
            comm_table=tuple(validation._predicted_comm_table(result)),
            memory_reserved_bytes=result.memory.reserved,
            environment=environment,
            kernel_times={name: times[name] for name in get_args(KernelClass) if name in times},
        )
        return measured, []

    for module in (runner, sweep):
        monkeypatch.setattr(module, "require_torch", lambda: None)
    monkeypatch.setattr(runner, "PlanRanks", find_ranks)
    monkeypatch.setattr(runner, "_train", train)
    monkeypatch.setattr(validation, "compare_losses", lambda *_: LossComparison(skip_reason="none"))
