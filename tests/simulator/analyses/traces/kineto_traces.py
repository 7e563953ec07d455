"""Generate small PyTorch profiler traces with known figures. Times are in microseconds."""

import json
from itertools import count

H100 = {"id": 0, "name": "NVIDIA H100 80GB HBM3", "numSms": 132, "totalGlobalMem": 85028372480}
PRIVATE_TEXT = "alice-node17"
LAUNCH_TIME = 5


class TraceBuilder:
    """Writes one rank's events in order. The host never runs ahead, unless `gpu_time` is set."""

    def __init__(self, rank=0, world_size=1, device=H100, origin=1.7e15):
        self.events, self.time, self.gpu_time = [], origin, 0
        self.header = {
            "distributedInfo": {"backend": "nccl", "rank": rank, "world_size": world_size},
            "deviceProperties": [device],
            "host_name": PRIVATE_TEXT,
            "traceName": f"/home/{PRIVATE_TEXT}/trace.json",
        }
        self._ids = count(1)

    def add(self, category, name, start, duration, **args):
        is_gpu = category == "kernel" or category.startswith("gpu_")
        thread = {"pid": 0, "tid": 7} if is_gpu else {"pid": 99, "tid": 99}
        times = {"ts": start, "dur": duration}
        self.events.append(
            {"ph": "X", "cat": category, "name": name, "args": args} | thread | times
        )

    def annotate(self, name, start):
        """Add an annotation from `start` until now."""
        self.add("user_annotation", name, start, self.time - start)

    def launch(self, name, duration, *callers, category="kernel", is_recorded=True, **args):
        """Run a kernel from nested operators. A caller with `#` or `nccl:` is an annotation."""
        correlation = next(self._ids)
        for caller in callers:
            is_annotation = "#" in caller or caller.startswith("nccl:")
            self.add(
                "user_annotation" if is_annotation else "cpu_op", caller, self.time, LAUNCH_TIME
            )
        call = "cudaLaunchKernel" if category == "kernel" else "cudaMemcpyAsync"
        self.add("cuda_runtime", call, self.time, LAUNCH_TIME, correlation=correlation)
        start = max(self.time, self.gpu_time)
        if is_recorded:
            self.add(category, name, start, duration, correlation=correlation, **args)
        self.time += LAUNCH_TIME if self.gpu_time else duration
        self.gpu_time = self.gpu_time and start + duration

    def wait(self, duration, annotation=None):
        self.time += duration
        if annotation:
            self.annotate(annotation, self.time - duration)

    def train(self, body, num_steps=3, *, has_markers=True):
        """Call `body` with this builder once per step, and return the builder."""
        for step in range(num_steps):
            start = self.time
            body(self)
            if has_markers:
                self.add("user_annotation", f"ProfilerStep#{step}", start, self.time - start - 0.25)
        return self

    def write(self, path):
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps({**self.header, "traceEvents": self.events}))
        return path
