"""How fast are kernels, where a plan says what one device alone was measured to take?

The measured step is shared among layers and passes as they are priced, so that it has
to be right only as a whole; what remains to be predicted is how it scales.

Limits: the host's part of the measured step is taken to grow and shrink with the
kernels. What the one device pulled from its own host before it began is taken out of
the measured step; what it pushed is taken to have been hidden.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.models.work import Share, memory_work
from rehearsal.simulator.cost_models.formulas.servers import host_copy_time
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.lowering.formats import element_bytes, optimizer_traffic
from rehearsal.simulator.lowering.layers.passes import Passes
from rehearsal.simulator.lowering.stage_work import make_share, plan_passes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.topologies.units import Ratio, Seconds


def paced(plan: Plan, pricer: Pricer) -> Pricer:
    """Pricer at the pace of the plan's measured step, if it has one.

    pace = (measured - pulled before) · crowding / priced, with crowding where a node
    has others.

    Raises:
        PlanError: the pull alone takes longer than was measured.
    """
    measured = plan.device_step
    if measured is None:
        return pricer
    hostless = replace(
        pricer.profile, host_forward=0.0, host_backward=0.0, host_pass=0.0, host_step=0.0
    )
    alone = replace(pricer, lateness=1.0)  # as it was measured
    time = measured.time - _pulled_before(plan, alone)
    if time <= 0:
        problem = "is shorter than the parameter pull that it must include"
        raise PlanError([Fault("device_step.time", problem)])
    pace = time * plan_crowding(plan) / priced_step(plan, alone)
    return replace(pricer, profile=hostless, pace=pace)


def plan_crowding(plan: Plan) -> Ratio:
    """Time of kernels while the other devices of a node work, over that alone [1]."""
    measured = plan.device_step
    if measured is None or plan.cluster.devices_per_node == 1:
        return 1.0
    return measured.crowding


def _pulled_before(plan: Plan, pricer: Pricer) -> Seconds:
    """Time in which one device alone pulls from its host before its forward."""
    sync, servers = plan.synchronization, pricer.servers
    if servers is None or sync.sum_on != "host" or sync.pull != "before-forward":
        return 0.0
    size = element_bytes(plan.training.precision) * plan.build_model().parameters
    host = pricer.profile.host
    return host_copy_time(size, 1, host.device, host.root)


def priced_step(plan: Plan, pricer: Pricer) -> Seconds:
    """Device time of the measured step's micro-batches and an update on one device.

    T = m Σ over layers (forward + backward) + optimizer
    """
    share_of_step = make_share(plan)
    share = Share(plan.batch.micro, element=share_of_step.element, gradient=share_of_step.gradient)
    model = plan.build_model()
    passes = {layer: plan_passes(plan, layer, share) for layer in set(model.layers)}
    times = _layer_times(passes, pricer)
    training = plan.training
    traffic = optimizer_traffic(training.optimizer, training.precision, training.gradient_precision)
    update = pricer.kernel_time(memory_work("optimizer", traffic * model.parameters))
    num_microbatches = plan.device_step.micro_batches if plan.device_step else 1
    return num_microbatches * sum(times[layer] for layer in model.layers) + update


class _Known(NamedTuple):
    """Times of layers, and all that they follow from."""

    passes: Mapping[Layer, Passes]
    constants: tuple[object, ...]
    times: Mapping[Layer, Seconds]


_KNOWN: dict[int, _Known] = {}
_MOST = 64  # networks


def _layer_times(passes: Mapping[Layer, Passes], pricer: Pricer) -> Mapping[Layer, Seconds]:
    """Device times of layers, which rows of one device and network share [s]."""
    key = min(map(id, passes))
    constants = (
        *(pricer.profile, pricer.cluster.device, pricer.kernels),
        *(pricer.peak, pricer.narrow_peak, pricer.pace, pricer.lateness),
    )
    known = _KNOWN.get(key)
    if known and known.constants == constants and known.passes == passes:
        return known.times
    alone = replace(pricer, degrees=Degrees(1, 1, 1))
    times = {
        layer: alone.items(layer_passes.forward, "forward").busy
        + alone.items(layer_passes.backward, "backward").busy
        for layer, layer_passes in passes.items()
    }
    if len(_KNOWN) == _MOST:
        _KNOWN.clear()
    _KNOWN[key] = _Known(passes, constants, times)
    return times
