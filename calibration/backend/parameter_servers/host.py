"""The CPU process of a node, which sums its devices' gradients and may be a server.

In each step, it receives the workers' gradient buckets in backward order.

Limits: it times out if the workers' passes take longer than the run's timeout.
"""

from __future__ import annotations

from collections.abc import Callable

import torch.distributed as dist

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.parameter_servers.bucket_layout import (
    build_push_pull_layout,
    make_route_builder,
)
from rehearsal.calibration.backend.parameter_servers.hierarchical_push_pull import (
    PendingTransfer,
    PushRoute,
    ServerGroups,
    get_owned_slices,
    pull,
    push,
)
from rehearsal.calibration.backend.parameter_servers.server import ParameterServer
from rehearsal.calibration.backend.parameter_servers.tensor_slices import TensorSlices
from rehearsal.calibration.backend.training.local_model import build_tp_shard
from rehearsal.calibration.backend.training.training_task import (
    RankReport,
    StepProfile,
    TrainingTask,
)


class _RouteEndpoint:
    """The tensor slices that a host pushes, pulls and owns on one chain of reductions."""

    def __init__(
        self, route: PushRoute, pushes: list[TensorSlices], pulls: list[TensorSlices]
    ) -> None:
        self.route = route
        self.pushes = pushes
        self.pulls = pulls
        self.owned_slices = [get_owned_slices(route, bucket_slices) for bucket_slices in pushes]


class HostProcess:
    """A node's CPU process that sums gradients and stores parameters, but runs no model."""

    def __init__(
        self, task: TrainingTask, rank: int, groups: ProcessGroups, server_groups: ServerGroups
    ) -> None:
        """Initialize this host's shard of the parameters.

        Args:
            groups: The workers' groups; this rank is in none of them.
        """
        self._groups = groups
        self._endpoints: list[tuple[_RouteEndpoint, ParameterServer]] = []
        for tp_rank in range(task.plan.parallelism.tensor):
            chunk = build_tp_shard(task, tp_rank)
            # The layouts of the TP shards differ only in their parameters' values.
            self._layout = layout = build_push_pull_layout(task.plan, chunk)
            route_builder = make_route_builder(
                task, rank, layout, chunk, server_groups, tp_rank=tp_rank
            )
            for route, device in route_builder.host_routes():
                endpoint = _RouteEndpoint(
                    route,
                    [route_builder.slices_for_device(slices, device) for slices in layout.pushes],
                    [route_builder.slices_for_device(slices, device) for slices in layout.pulls],
                )
                server = ParameterServer(task.plan, layout.parameters, endpoint.owned_slices)
                self._endpoints.append((endpoint, server))

    def prepare_step(self, _: int) -> Callable[[], None]:
        """Return a function that answers the workers' pushes and pulls of one training step."""
        return self._step

    def barrier(self) -> None:
        """Wait for all ranks before a timed step."""
        dist.barrier()

    def _step(self) -> None:
        self.serve_pulls()
        replies: list[PendingTransfer] = []
        for bucket_index in range(len(self._layout.buckets)):
            # A bucket's parameters travel while the next bucket's gradients arrive.
            previous_replies = replies
            replies = []
            for endpoint, server in self._endpoints:
                slices = endpoint.pushes[bucket_index]
                push_steps = push(endpoint.route, None, slices, self._layout.push_dtype)
                grad_sum = PendingTransfer("push", push_steps).finish()
                if grad_sum is not None:
                    server.update(bucket_index, grad_sum)
                if not self._layout.segments:
                    replies.append(self._start_pull(endpoint, server, slices))
            for reply in previous_replies:
                reply.finish()
        for reply in replies:
            reply.finish()

    def serve_pulls(self) -> None:
        """Send the parameters that workers pull before a forward pass."""
        for pull_index in range(len(self._layout.segments)):
            for endpoint, server in self._endpoints:
                self._start_pull(endpoint, server, endpoint.pulls[pull_index]).finish()

    def record_step(self, step_index: int) -> Recorder:
        """Answer one step's pushes and pulls under a `Recorder`, and return the recorder."""
        recorder = Recorder(self._groups.axis_by_group_name, self._groups.transport_group_names)
        parameters = [server.parameters for _, server in self._endpoints]
        optimizer_states = [
            list(optimizer.state.values())
            for _, server in self._endpoints
            for optimizer in server.optimizers
            if optimizer is not None
        ]
        recorder.track_tensors([parameters, optimizer_states])
        with recorder:
            self.prepare_step(step_index)()
        return recorder

    def profile_step(self, step_index: int) -> StepProfile:
        """Answer the pushes and pulls of the step that the workers profile."""
        self.barrier()
        self.prepare_step(step_index)()
        return StepProfile()

    def close(self) -> None:
        """Answer the pulls in the workers' `sync_parameters`, which would otherwise hang."""
        self.serve_pulls()

    def build_report(self, recorder: Recorder, times: tuple[float, ...]) -> RankReport:
        """Report this host's communication, memory and times."""
        return RankReport(
            comm_stats=recorder.comm_stats,
            transport_bytes=recorder.transport_bytes,
            flop=recorder.flop,
            parameters=int(sum(server.num_elements for _, server in self._endpoints)),
            memory_peak=recorder.peak_bytes,
            times=times,
        )

    def _start_pull(
        self, endpoint: _RouteEndpoint, server: ParameterServer, slices: TensorSlices
    ) -> PendingTransfer:
        dtype = self._layout.pull_dtype
        values = server.read_slices(get_owned_slices(endpoint.route, slices), dtype)
        return PendingTransfer("pull", pull(endpoint.route, values, slices, dtype))
