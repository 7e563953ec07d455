"""Simulated sites, each with one planted cause of slow steps.

Causes change rates, links and plan keys, never the `[parameters]` that calibration fits, so the
truth is in general not among the fit's candidates.
"""

from dataclasses import dataclass, replace

from rehearsal.simulator.prediction.intervals.sensitivity import profile_with_parameters
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.profiles.profile import HostFit
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.simulator.timing.host_rates import estimate_host_rates

SLOWDOWN_RANGES = {
    "none": (1.0, 1.0),
    "gemm": (1.2, 1.6),
    "attention": (1.4, 2.2),
    "elementwise": (1.4, 2.2),
    "host": (1.8, 3.5),
    "cpu_optimizer": (1.5, 2.5),
    "pcie": (1.6, 3.0),
    "nvlink": (1.6, 3.0),
    "network": (1.6, 3.5),
    "tcp_fallback": (1.0, 1.0),
    "slow_node": (1.2, 1.8),
    "input_stalls": (1.2, 2.0),
    "wan": (1.3, 3.0),
}
"""By cause: how many times slower its component is."""

FAULTS = ("tcp_fallback", "slow_node", "input_stalls")
"""Causes that belong to a run. The site's other jobs have them only if several runs did."""

REPORTED_AS = {"tcp_fallback": "network"}
"""The causes that calibration names differently: it knows a slow network only by its rate."""

_RATES = {
    "gemm": ("matrix_efficiency", "sustained_efficiency", "bf16_efficiency"),
    "attention": ("attention_efficiency", "attention_sustained"),
    "elementwise": ("memory_efficiency", "scores_efficiency", "loss_efficiency"),
}
_HOST_TIMES = (
    *("host_forward", "host_backward", "host_wait", "host_pass", "host_step"),
    *("host_message", "host_collective", "host_sharded", "host_moe"),
    *("host_gemm", "host_narrow_gemm"),
)


@dataclass(frozen=True)
class Site:
    """A cluster on which one component is `slowdown` times slower than the simulator assumes."""

    cause: str
    slowdown: float

    def run(self, plan, *, has_fault=False):
        """Return the true step of a plan here, with the defaults that the simulator chooses."""
        resolved = resolve_plan(plan)
        if has_fault and (keys := self._fault_keys(resolved)):
            resolved = resolve_plan(resolved.source.replace(automatic_values(resolved) | keys))
        return predict(self.plant(resolved))

    def plant(self, plan):
        """Return a resolved plan on this site's hardware."""
        if self.cause in {"none", *FAULTS}:
            return plan
        if self.cause == "wan":
            return self._slow_down_wan(plan) if plan.cluster.sites else plan
        profile = self.slow_down_profile(plan.profile, plan.built_cluster)
        return replace(plan, built_cluster=self.slow_down_links(plan.built_cluster)).with_profile(
            profile
        )

    def build_benchmark_cost_model(self, plan):
        """Return the times of a plan's kernels and messages when each runs alone.

        They lack the losses of a whole step, such as throttling and congestion.
        """
        resolved = resolve_plan(plan)
        alone = {
            name: p.off for name, p in slowdown_parameters().items() if name.startswith("site.")
        }
        profile = profile_with_parameters(resolved, alone)
        return build_cost_model(self.plant(resolved.with_profile(profile)))

    def slow_down_profile(self, profile, cluster):
        if self.cause in _RATES:
            rates = {name: getattr(profile, name) / self.slowdown for name in _RATES[self.cause]}
            if self.cause == "elementwise":
                rates["memory_passes"] = {
                    name: self._slow_down_pass(rate) for name, rate in profile.memory_passes.items()
                }
            return replace(profile, **rates)
        if self.cause == "host":
            times = {name: getattr(profile, name) * self.slowdown for name in _HOST_TIMES}
            return replace(profile, **times)
        if self.cause in {"cpu_optimizer", "pcie"}:
            copy, optimizer = estimate_host_rates(cluster, profile)[:2]
            copy /= self.slowdown if self.cause == "pcie" else 1
            optimizer /= self.slowdown if self.cause == "cpu_optimizer" else 1
            total = optimizer * cluster.gpus_per_node
            return replace(profile, host=HostFit(device=copy, root=copy, per_root=1, sum=total))
        return profile

    def slow_down_links(self, cluster):
        if self.cause == "network":
            return replace(cluster, network=self._slow_down_link(cluster.network))
        if self.cause in {"nvlink", "pcie"} and cluster.fabric.name.startswith(self.cause):
            return replace(cluster, fabric=self._slow_down_link(cluster.fabric))
        return cluster

    def _slow_down_wan(self, plan):
        bandwidth = f"{plan.cluster.sites.bandwidth / self.slowdown} B/s"
        changes = automatic_values(plan) | {"cluster.sites.bandwidth": bandwidth}
        return resolve_plan(plan.source.replace(changes))

    def _slow_down_pass(self, rate):
        slowdown = self.slowdown
        cycles = {name: getattr(rate, name) * slowdown for name in ("cycles", "serial_cycles")}
        return rate._replace(efficiency=rate.efficiency / slowdown, **cycles)

    def _slow_down_link(self, link):
        return replace(link, bandwidth=link.bandwidth / self.slowdown)

    def _fault_keys(self, plan):
        """Return the plan keys that express the fault; none if it cannot strike this plan."""
        nodes = plan.cluster.nodes
        if self.cause == "input_stalls":
            step_time = self.slowdown * predict(plan).step_time_s
            return {"cluster.read_rate": plan.batch.global_ / nodes / step_time}
        if self.cause == "tcp_fallback" and nodes > 1:
            return {"cluster.network.link": "ethernet-100", "cluster.network.nics_per_node": 1}
        if self.cause == "slow_node" and nodes > 1:
            return {"cluster.stragglers": [{"nodes": [nodes - 1], "slowdown": self.slowdown}]}
        return {}
