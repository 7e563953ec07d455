"""The interface of the data-parallel synchronization schemes, and the choice among them.

Callers get a scheme from `select_scheme` and never branch on its `name`. `simulator/memory` has the
model states and buffers of each scheme. The names, which the real backend also uses, are:

* all-reduce: DDP, with replicated model states.
* state-owners: `ZeroRedundancyOptimizer`; one rank updates and broadcasts each tensor.
* compressed-sums: either of the above with gradient compression.
* parameter-server: gradients are pushed to servers, which return new parameters.
* divided-states: ZeRO and FSDP, which reduce-scatter gradients and all-gather parameters.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Protocol

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.lowering.data_parallel.all_reduce import AllReduceScheme
from rehearsal.simulator.lowering.data_parallel.compressed_all_reduce import CompressedScheme
from rehearsal.simulator.lowering.data_parallel.parameter_servers import ParameterServerScheme
from rehearsal.simulator.lowering.data_parallel.zero_redundancy import ZeroRedundancyScheme
from rehearsal.simulator.lowering.data_parallel.zero_scheme import ZeroScheme
from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.pipeline_passes import PassEmitter, StepContext
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.lowering.stage_partition import ParamCounts
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import SequenceItem
from rehearsal.units import Count


class DataParallelPassEmitter(PassEmitter, Protocol):
    """A `PassEmitter` that also emits the overlapped data-parallel messages."""

    @property
    def final_reduction_keys(self) -> tuple[Hashable, ...]:
        """The dependency keys of the ops that finish reducing the gradients."""


class DataParallelScheme(Protocol):
    """How the replicas of a plan synchronize their gradients and parameters."""

    @property
    def name(self) -> str:
        """The name of the synchronization scheme, such as "all-reduce"."""

    @property
    def reduction_note(self) -> str:
        """A description of the gradient reduction for reports; empty for a plain all-reduce."""

    @property
    def updates_on_devices(self) -> bool:
        """Whether the optimizer runs on the GPUs instead of on parameter servers."""

    @property
    def has_sharded_grad_norm(self) -> bool:
        """Whether replicas all-reduce the norms of their gradient shards."""

    def build_pass_emitter(self, step: StepContext, rank: int) -> DataParallelPassEmitter:
        """Build the emitter of a pipeline rank's passes."""

    def post_backward_messages(self, stages: tuple[LoweredStage, ...]) -> tuple[SequenceItem, ...]:
        """Return the messages that follow a rank's last backward pass."""

    def emit_param_sync(
        self, emitter: OpEmitter, stages: tuple[LoweredStage, ...], rank: int
    ) -> None:
        """Emit the collectives that distribute the updated parameters."""

    def num_grad_shards(self, zero_stage: int) -> int:
        """Return the number of gradient shards after the last backward pass."""

    def num_updated_params(self, params_by_zero_stage: Mapping[int, ParamCounts]) -> Count:
        """Return the number of parameters that one GPU's optimizer updates."""

    def list_findings(self) -> list[Finding]:
        """Return caveats to print with the prediction."""


def select_scheme(plan: ResolvedPlan) -> DataParallelScheme:
    """Return the data-parallel scheme of a plan."""
    if plan.data_parallel.uses_servers:
        return ParameterServerScheme(plan)
    base_scheme = AllReduceScheme(plan)
    if sharding := plan.sharding:
        if not plan.data_parallel.uses_zero_redundancy:
            return ZeroScheme(plan, sharding)
        base_scheme = ZeroRedundancyScheme(plan, sharding)
    if plan.data_parallel.uses_compression:
        return CompressedScheme(plan, base_scheme)
    return base_scheme
