"""Predict and measure the slowdown of a ring all-reduce with a bad rank order.

A bad order makes non-adjacent hosts neighbours. On a ring topology that puts several messages on
each link. On a wheel (a ring with spokes to a hub) it costs nothing while all links are equal, so
wheels with slowed spokes are tested too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from rehearsal.calibration.backend.timed.runner import run_timed
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import Job, build_job
from rehearsal.units import Count, Ratio, Seconds
from tools.studies import results_file

_LINK_RATE = "100 Mbit/s"
_LAYER_WIDTH = 512  # four layers of 1 MB: a ring of eight takes about half a second


class RingOrderCase(NamedTuple):
    """A topology on which ring all-reduce is run with a good and a bad rank order.

    Fields:
        stride: The bad order visits the hosts with this stride.
        spoke_factor: The relative bandwidth of all but two spokes of a wheel.
    """

    topology: str
    num_hosts: int
    stride: int
    spoke_factor: Ratio = 1.0

    @property
    def name(self) -> str:
        """The topology, host count and stride as text, for reports."""
        spoke_note = f", spokes at {self.spoke_factor:g}" if self.spoke_factor < 1 else ""
        return f"{self.topology} of {self.num_hosts}{spoke_note}, strides of {self.stride}"

    @property
    def bad_order(self) -> list[int]:
        """The ring order that visits hosts with `stride`, ignoring the topology."""
        return sorted(range(self.num_hosts), key=lambda host: (host % self.stride, host))

    def build_job(self, order: str | list[int]) -> Job:
        """Build a short step with a ring all-reduce. `auto` is the good order."""
        network: dict[str, Any] = {
            "topology": self.topology,
            "link": "ethernet-1",
            "bandwidth": _LINK_RATE,
            "multipath": "one",
        }
        if self.spoke_factor < 1:
            network["degraded"] = [
                {"link": [0, rim_host], "factor": self.spoke_factor}
                for rim_host in range(3, self.num_hosts)
            ]
        plan_sections = {
            "model": {"family": "mlp", "widths": [_LAYER_WIDTH] * 5},
            "batch": {"global": self.num_hosts, "micro": 1},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"algorithm": "ring", "overlap": False, "ring_order": order},
            "cluster": {
                "device": "gtx-580",
                "profile": "gloo-emulated",
                "nodes": self.num_hosts,
                "network": network,
            },
        }
        return build_job(resolve_plan(Plan.from_mapping(plan_sections)), is_folded=False)


CASES = (
    RingOrderCase("wheel", 8, 2),
    RingOrderCase("wheel", 8, 2, 0.5),
    RingOrderCase("wheel", 6, 3, 0.4),
    RingOrderCase("ring", 8, 2),
    RingOrderCase("ring", 7, 3),
)


class OrderSlowdown(NamedTuple):
    """Predicted and measured step times with the good and the bad ring order [s]."""

    case: RingOrderCase
    predicted_times: tuple[Seconds, Seconds]
    measured_times: tuple[Seconds, Seconds]

    @property
    def predicted_factor(self) -> Ratio:
        """The predicted slowdown of the bad order."""
        return self.predicted_times[1] / self.predicted_times[0]

    @property
    def measured_factor(self) -> Ratio:
        """The measured slowdown of the bad order."""
        return self.measured_times[1] / self.measured_times[0]


def measure_slowdowns(
    cases: Sequence[RingOrderCase], repeats: Count, on_result: Callable[[OrderSlowdown], None]
) -> list[OrderSlowdown]:
    """Predict and measure each topology's step time with the good and the bad ring order."""
    slowdowns = []
    for case in cases:
        jobs = [case.build_job("auto"), case.build_job(case.bad_order)]
        good_time, bad_time = (simulate_timeline(job, "event").step_time for job in jobs)
        times = [run_timed(job, repeats=repeats).step_time for job in jobs]
        slowdowns.append(OrderSlowdown(case, (good_time, bad_time), (times[0], times[1])))
        on_result(slowdowns[-1])
    return slowdowns


def format_report(slowdowns: Iterable[OrderSlowdown]) -> list[str]:
    """Format the predicted and measured ring-order slowdowns as lines of TOML."""
    title = "Ring all-reduce with topology-aware and mismatched rank orders: predicted, then run."
    result_rows = (
        {
            "name": slowdown.case.name,
            "order": slowdown.case.bad_order,
            "predicted_s": [round(time, 5) for time in slowdown.predicted_times],
            "measured_s": [round(time, 5) for time in slowdown.measured_times],
            "predicted_factor": round(slowdown.predicted_factor, 4),
            "measured_factor": round(slowdown.measured_factor, 4),
        }
        for slowdown in slowdowns
    )
    return [*results_file.format_header(title, "orders"), *results_file.format_rows(result_rows)]
