"""The plan's `[cluster.slowdowns]` table: the components that are slower here than usual."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.profiles.step_components import list_scaled_parameters
from rehearsal.units import Ratio

MIN_SLOWDOWN: Ratio = 0.002
MAX_SLOWDOWN: Ratio = 500_000.0
_Factor = Annotated[float, Field(ge=MIN_SLOWDOWN, le=MAX_SLOWDOWN)]


def _factor_on(subject: str) -> Any:
    return Field(default=1.0, description=f"Factor on the time of {subject}.")


class SlowdownsSection(Section):
    """Factors on the times that the profile gives to each component, on all nodes."""

    compute: _Factor = _factor_on("all kernels")
    gemm: _Factor = _factor_on("GEMMs")
    attention: _Factor = _factor_on("fused attention kernels")
    convolution: _Factor = _factor_on("convolutions")
    elementwise: _Factor = _factor_on("norms, activations and other memory-bound kernels")
    optimizer: _Factor = _factor_on("the optimizer step on the GPU")
    host: _Factor = _factor_on("launches on the host")
    cpu_optimizer: _Factor = _factor_on("the optimizer step on the CPU, with offloading")
    host_copy: _Factor = _factor_on("copies to and from host memory, with offloading")
    nvlink: _Factor = _factor_on("a byte on NVLink")
    fabric: _Factor = _factor_on("a byte on PCIe and other links within a node")
    network: _Factor = _factor_on(
        "a byte on RDMA NICs of 100 Gbit/s or more. A slower NIC gets a part of the change, in"
        " proportion to its rate. To give a rate, set `cluster.network.bus_bandwidth`"
    )
    tcp: _Factor = _factor_on("a byte over TCP")
    wan: _Factor = _factor_on("a byte between sites")
    wan_latency: _Factor = _factor_on("a round trip between sites")
    generation: _Factor = _factor_on("generation in RL")
    logprob: _Factor = _factor_on("log-probabilities in RL")
    update: _Factor = _factor_on("updates in RL")
    weight_sync: _Factor = _factor_on("the weight sync in RL")

    def to_parameter_factors(self) -> dict[str, Ratio]:
        """Return the factor on each parameter of a profile that the table changes."""
        return {
            parameter: factor
            for name, factor in self
            if factor != 1
            for parameter in list_scaled_parameters(name)
        }
