"""Where the state of DiLoCo's outer step lives, and what each exchange copies and computes.

* `device`: everything stays on the GPU, as in PyTorch's `PeriodicModelAverager`.
* `host-backup`: the last common parameters are in host memory. The GPU fetches them for the
  pseudo-gradient, fetches them again for the outer optimizer, and saves the result. A coordinator
  forms a quorum before each exchange. This is torchft's default.
* `host`: the CPU holds fp32 parameters, pseudo-gradients and momentum, and reduces and updates
  them, as in prime and in OpenDiLoCo on hivemind.

All of them copy and update between two local steps, so only the all-reduce can overlap with steps.

Limits: each fragment is one all-reduce, whereas torchft without `use_bucketization` starts one per
tensor. Page faults of new host tensors are not counted.

Source: torchft 0.2.0, local_sgd.py; PrimeIntellect-ai/prime 006b3f67, src/zeroband/diloco.py;
PrimeIntellect-ai/OpenDiloco, hivemind_diloco.py. Passes and times are from
`benchmarks/executions/outer_step.py`, rounded.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.value_types import OuterStepLocation
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.units import BytesPerSecond, Seconds

HOST_ALL_REDUCE_RATE: BytesPerSecond = 1.7e9  # what a rank sends per second of Gloo's CPU time
COORDINATOR_CALL_TIME: Seconds = 2e-3  # of a quorum or a commit, without the network's latency
_PSEUDO_GRADIENT_PASSES = 4
_NESTEROV_PASSES = 11  # of torch.optim.SGD
_FUSED_STEP_PASSES = 7  # reads mean, momentum, outer and x; writes the last 3
_MERGE_PASSES = 7  # two clones and a lerp


class OuterWork(NamedTuple):
    """Work that stops a worker, in passes: reads, writes or copies of all parameters."""

    gpu: int = 0
    cpu: int = 0
    to_host: int = 0
    to_gpu: int = 0


class OuterStepSpec(NamedTuple):
    """The work before and after the all-reduce, and the memory in copies of the parameters.

    Fields:
        gpu_fragments: GPU copies of only the fragment that is being exchanged.
        host_weights, host_gradients, host_momentum: Copies in host memory.
    """

    before: OuterWork = OuterWork()
    after: OuterWork = OuterWork()
    gpu_copies: int = 0
    gpu_fragments: int = 1
    host_weights: int = 0
    host_gradients: int = 0
    host_momentum: int = 0
    has_coordinator: bool = False
    reduces_on_host: bool = False


_AVERAGING = {
    "device": OuterStepSpec(),
    "host": OuterStepSpec(
        OuterWork(to_host=1),
        OuterWork(to_gpu=1),
        gpu_fragments=0,
        host_weights=1,
        reduces_on_host=True,
    ),
}
_DILOCO = {
    "device": OuterStepSpec(after=OuterWork(gpu=_FUSED_STEP_PASSES), gpu_copies=2),
    "host-backup": OuterStepSpec(
        OuterWork(gpu=_PSEUDO_GRADIENT_PASSES, to_gpu=1),
        OuterWork(gpu=_NESTEROV_PASSES + _MERGE_PASSES, to_gpu=1, to_host=1),
        gpu_copies=1,
        host_weights=1,
        has_coordinator=True,
    ),
    "host": _AVERAGING["host"]._replace(
        before=OuterWork(cpu=_PSEUDO_GRADIENT_PASSES, to_host=1),
        after=OuterWork(cpu=_NESTEROV_PASSES, to_gpu=1),
        host_gradients=1,
        host_momentum=1,
    ),
}


def locate_outer_step(plan: Plan) -> OuterStepLocation:
    """Return `synchronization.outer_step` or its default. A CPU has no separate host."""
    sync = plan.synchronization
    if not sync.all_reduces_parameters or load_device(plan.cluster.device).is_cpu:
        return "device"
    is_like_torchft = sync.spec.has_outer_step and not sync.by_layer
    return sync.outer_step or ("host-backup" if is_like_torchft else "device")


def get_outer_step_spec(plan: Plan) -> OuterStepSpec:
    """Return the work and the memory of a DiLoCo or local SGD plan's exchanges."""
    specs = _DILOCO if plan.synchronization.spec.has_outer_step else _AVERAGING
    return specs[locate_outer_step(plan)]
