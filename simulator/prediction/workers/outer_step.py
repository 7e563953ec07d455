"""The time and memory that the outer step of DiLoCo or local SGD takes beside its all-reduce.

Limits: each fragment is one all-reduce, whereas torchft sends one per tensor by default. Casting a
`payload` or quantizing it on the host, page faults of host tensors, and hivemind's matchmaking take
no time. A GPU quantizes with unfused operators, which is slower than torchft's kernels. The
temporary tensors of that codec, which is the backend's, count only with the outer step on the GPU.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil

from rehearsal.simulator.lowering.data_parallel.compression_operators import (
    average_kernels,
    count_temporary_bytes,
    encode_kernels,
)
from rehearsal.simulator.memory.host_memory import HostMemory
from rehearsal.simulator.planning.network.unseen_links import find_route_latency
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.specs.outer_step import (
    COORDINATOR_CALL_TIME,
    OuterWork,
    get_outer_step_spec,
    locate_outer_step,
)
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.primitives.compression.compressed_sizes import INTEGER_BITS, Encoding
from rehearsal.simulator.primitives.workload import HostTask
from rehearsal.simulator.timing.link_latency import resolve_latency
from rehearsal.units import Bytes, Count, Ratio, Seconds

_KEPT_MESSAGES = 2  # the worker's own, and the gathered means
_MESSAGES_IN_FLIGHT = 4  # also the pieces that its all-to-all sends and receives


class OuterStep:
    """The outer step of a worker's peak-memory device, with the rates of offloading."""

    def __init__(self, context: SimulationContext) -> None:
        self._context = context
        self.spec = get_outer_step_spec(context.plan.source)
        self._fp32_bytes = get_dtype_bytes("fp32") * context.num_parameters * context.shard_fraction
        route_latency = find_route_latency(context.plan.cluster, context.profile)
        link_latency = resolve_latency(context.inter_worker_link, context.profile).one_way
        round_trip = 2 * max(route_latency, link_latency)
        self._commit_time = self._quorum_time = 0.0
        if self.spec.has_coordinator:
            self._commit_time = COORDINATOR_CALL_TIME
            self._quorum_time = COORDINATOR_CALL_TIME + round_trip

    def time_before(self, fraction: Ratio) -> Seconds:
        """Return the time until a `fraction` of the parameters can be sent."""
        encode_time, _ = self._time_quantization(fraction)
        return self._quorum_time + self._work_time(self.spec.before, fraction) + encode_time

    def time_after(self, fraction: Ratio) -> Seconds:
        """Return the time to apply the average of a `fraction` of the parameters."""
        _, average_time = self._time_quantization(fraction)
        return self._commit_time + self._work_time(self.spec.after, fraction) + average_time

    @property
    def gpu_bytes(self) -> Bytes:
        """The memory per device for the outer state and for the fragments in flight."""
        sync = self._context.sync
        spec = self.spec
        num_kept = spec.gpu_copies
        # A `payload` rounds the differences from the last average, so local SGD must keep that.
        if sync.payload and not num_kept:
            num_kept = spec.gpu_fragments
        num_overlapped = ceil(sync.overlap_steps * sync.fragments / sync.period)
        if sync.by_layer and not num_overlapped:
            num_overlapped = 1
        fragment = spec.gpu_fragments / sync.fragments
        in_flight, decoding = self._count_codec_copies()
        during_steps = num_kept + num_overlapped * fragment * (1 + in_flight)
        return self._context.count_copy_bytes(during_steps, num_kept + fragment * (1 + decoding))

    def _count_codec_copies(self) -> tuple[Count, Count]:
        """Return the copies of a fragment that integers add in flight and to decode."""
        context = self._context
        payload = context.sync.payload
        if payload not in INTEGER_BITS or locate_outer_step(context.plan.source) != "device":
            return 0.0, 0.0
        encoding = Encoding(payload)
        size = context.param_dtype_bytes
        message = encoding.bits / 8
        temporary = count_temporary_bytes(encoding, size)["average"]
        scale = context.encoded_parameters / context.device_parameter_bytes
        return scale * _MESSAGES_IN_FLIGHT * message, scale * (_KEPT_MESSAGES * message + temporary)

    @property
    def host_memory(self) -> HostMemory:
        """The host RAM per device for the outer state."""
        context = self._context
        spec = self.spec
        size = self._fp32_bytes if spec.reduces_on_host else context.device_parameter_bytes
        copies = spec.host_weights, spec.host_gradients, spec.host_momentum
        return HostMemory(*(count * size for count in copies))

    def split_exchange_time(self, breakdown: Breakdown) -> Breakdown:
        """Move the host's copies and updates per step out of the exposed communication."""
        sync = self._context.sync
        works = (self.spec.before, self.spec.after)
        per_step = sync.synchronous_share + (1 - sync.synchronous_share) / sync.period
        copy_time = sum(self._work_time(work._replace(gpu=0, cpu=0), per_step) for work in works)
        cpu_time = sum(self._work_time(OuterWork(cpu=work.cpu), per_step) for work in works)
        return replace(
            breakdown,
            exposed_communication_s=breakdown.exposed_communication_s - copy_time - cpu_time,
            cpu_optimizer_s=breakdown.cpu_optimizer_s + cpu_time,
            host_copies_s=breakdown.host_copies_s + copy_time,
        )

    def _time_quantization(self, fraction: Ratio) -> tuple[Seconds, Seconds]:
        """Return the kernel times to encode an integer `payload`, and to average it."""
        context = self._context
        payload = context.sync.payload
        if payload not in INTEGER_BITS or self.spec.reduces_on_host or context.num_workers == 1:
            return 0.0, 0.0
        vector = Encoding(payload), fraction * context.encoded_parameters, context.param_dtype_bytes
        encode_time = context.time_kernels(encode_kernels(*vector))
        return encode_time, context.time_kernels(average_kernels(*vector, context.num_workers))

    def _work_time(self, work: OuterWork, fraction: Ratio) -> Seconds:
        context = self._context
        size = fraction * context.device_parameter_bytes
        host_bytes = work.cpu * fraction * self._fp32_bytes
        task = HostTask("outer step", "update", work.to_host * size, work.to_gpu * size, host_bytes)
        # The workers of a node exchange together, and so share its PCIe links and memory.
        cost_model = replace(context.median_step.job.cost_model, cluster=context.cluster)
        gpu_time = context.memory_pass_time(work.gpu, fraction) if work.gpu else 0.0
        return gpu_time + cost_model.item_timing(task, "step").device_time
