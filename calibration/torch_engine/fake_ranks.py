"""One training step of a plan at full size, on fake tensors and a fake process group.

Fake tensors have shapes and no data, and the fake group's collectives return at once.
The ranks of a pipeline stage all do the same, so one of each runs, one after the other.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib import import_module
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch._guards import active_fake_mode
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from typing_extensions import override

from rehearsal.calibration.modules import Part, build, example_batch
from rehearsal.calibration.modules.initial import allocate, sources_of
from rehearsal.calibration.torch_engine.batches import in_format
from rehearsal.calibration.torch_engine.building import FORMATS, split_part
from rehearsal.calibration.torch_engine.groups import Groups, wanted_axes
from rehearsal.calibration.torch_engine.mixed_precision import innermost
from rehearsal.calibration.torch_engine.recording import storage_of
from rehearsal.calibration.torch_engine.task import Assignment, Boundary, Report
from rehearsal.calibration.torch_engine.training import Trainer
from rehearsal.topologies.units import Bytes

_INDICES = (torch.int64, torch.int32)


class FakeStep(NamedTuple):
    """What one rank did.

    Fields:
        report: its collectives, FLOP and peak tensor memory.
        states: parameters, gradients and optimizer state in the optimizer step [B].
    """

    report: Report
    states: Bytes


class _WithoutData(TorchDispatchMode):
    """Makes every new CPU tensor fake, except for indices such as tokens and ranks.

    Inside a `FakeTensorMode` proper, DTensor would take the step for a trace and stop
    caching its sharding decisions, and `DeviceMesh` could not read its ranks.
    """

    def __init__(self) -> None:
        super().__init__()
        # Registers shape functions of the collectives.
        import_module("torch.distributed._tools.fake_collectives")
        self._fake = FakeTensorMode(allow_non_fake_inputs=True)

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run one operation."""
        if any(issubclass(kind, DTensor) for kind in types):
            return NotImplemented  # it comes again, in terms of local tensors
        kwargs = kwargs or {}
        if func is torch.ops.aten._local_scalar_dense.default and types:  # noqa: SLF001 - `item`
            return 1.0  # for the loss and the gradient norm, which decide nothing
        device = kwargs.get("device")
        is_new = device is not None and device.type == "cpu" and not types
        if is_new and not _makes_indices(func, args, kwargs) and not active_fake_mode():
            with self._fake:
                return func(*args, **kwargs)
        return func(*args, **kwargs)


def _makes_indices(func: Any, args: Any, kwargs: Any) -> bool:
    """Whether an operation that creates a tensor creates one of integers."""
    if dtype := kwargs.get("dtype"):
        return dtype in _INDICES
    if args and isinstance(args[0], torch.Tensor):
        return args[0].dtype in _INDICES
    return func.overloadpacket in {torch.ops.aten.arange, torch.ops.aten.randint}


@contextmanager
def _fake_rank(task: Assignment, rank: int) -> Iterator[Groups]:
    """Be one rank of the plan's world, without data or peers."""
    plan = task.plan
    store = import_module("torch.testing._internal.distributed.fake_pg").FakeStore()
    dist.init_process_group("fake", rank=rank, world_size=plan.world_size, store=store)
    try:
        groups = Groups(plan.parallelism.degrees, rank, task.device)
        groups.make(wanted_axes(plan.parallelism))
        with _WithoutData(), warnings.catch_warnings():
            # Torch's advice to authors of training code; this process is the user's.
            warnings.filterwarnings("ignore", module="torch")
            yield groups
    finally:
        dist.destroy_process_group()


def with_boundaries(task: Assignment) -> Assignment:
    """A task that knows what its stages exchange, since no peer can tell them."""
    plan = task.plan
    if plan.parallelism.num_stages == 1:
        return task
    model, dtype = plan.build_model(), FORMATS[plan.training.precision]
    network = build(model, dtype=dtype, device="meta")
    with _fake_rank(task, 0) as groups, torch.no_grad():
        values = in_format(example_batch(model, plan.batch.micro)[0], dtype)
        if plan.parallelism.context > 1:
            values = values.chunk(plan.parallelism.context, 1)[0]
        boundaries = [_boundary(values)]
        for layers in task.layers:
            part = Part(network, range(*layers))
            split_part(part, plan, groups)
            allocate(sources_of(part), task.device)
            values = part(*values) if isinstance(values, tuple) else part(values)
            boundaries.append(_boundary(values))
    return replace(task, boundaries=tuple(boundaries))


def _boundary(values: Any) -> Boundary:
    tensors = values if isinstance(values, tuple) else (values,)
    return tuple((tuple(tensor.shape), tensor.dtype) for tensor in tensors)


def fake_step(task: Assignment, rank: int) -> FakeStep:
    """Build one rank and record a step of it."""
    with _fake_rank(task, rank) as groups:
        trainer = Trainer(task, groups, None)
        sizes: list[Bytes] = []

        def measure(*_: Any) -> None:
            storages = {storage_of(tensor) for tensor in trainer.states()}
            sizes.append(sum(storage.nbytes() for storage in storages))

        for optimizer in trainer.local_optimizers():
            _create_state(optimizer)
            innermost(optimizer).register_step_post_hook(measure)
        recorder = trainer.record(0)
        return FakeStep(trainer.report(recorder, (), ()), max(sizes))


def _create_state(optimizer: torch.optim.Optimizer) -> None:
    """Step once, because the optimizer's state would not exist in a first step."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad = torch.zeros_like(parameter, dtype=parameter.grad_dtype)
    optimizer.step()
    optimizer.zero_grad()
