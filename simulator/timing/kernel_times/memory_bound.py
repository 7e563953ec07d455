"""Time of memory-bound kernels, such as norms, activations and the loss."""

from __future__ import annotations

from rehearsal.models.elementwise.memory_passes import MemoryPass
from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.formulas.kernel_time import memory_time
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.profiles.kernel_rates.references import peak_16_bit
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.units import BytesPerSecond, Seconds

_EFFICIENCY_BY_KIND = {
    "memory": "memory_efficiency",
    "maps": "maps_efficiency",
    "scores": "scores_efficiency",
    "loss": "loss_efficiency",
}


def memory_bound_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return the time of a kernel's memory traffic, without its launches.

    All bytes stream, except those of the kernel's passes, which can only be slower. An efficiency
    that the user's profile states is final.
    """
    profile = device_rates.profile
    efficiency_field = _EFFICIENCY_BY_KIND[kernel.kind]
    efficiency = getattr(profile, efficiency_field)
    if isinstance(efficiency, float) and not efficiency:  # a fit passes arrays
        efficiency_field = "memory_efficiency"
        efficiency = profile.memory_efficiency
    bandwidth = efficiency * device_rates.device.memory_bandwidth
    time = memory_time(kernel.bytes_accessed, bandwidth)
    if efficiency_field in profile.stated:
        return time
    for memory_pass in kernel.passes:
        time = time + _excess_time(memory_pass, bandwidth, device_rates)
    return time


def _excess_time(
    memory_pass: MemoryPass, streaming_bandwidth: BytesPerSecond, device_rates: DeviceRates
) -> Seconds:
    """Return how much longer a pass takes than streaming its bytes.

    T = max(bytes / (efficiency · bandwidth), elements · cycles / (SMs · clock))
        + serial elements · serial cycles / clock
    """
    device = device_rates.device
    rate = device_rates.profile.memory_passes.get(memory_pass.pattern)
    if rate is None or (rate.is_16_bit_only and device_rates.peak_flops < peak_16_bit(device)):
        return 0.0
    time = maximum(
        memory_time(memory_pass.bytes_accessed, rate.efficiency * device.memory_bandwidth),
        memory_pass.elements * rate.cycles / device_rates.sm_cycle_rate,
    )
    # Channels-last batch norms divide each channel among many blocks. A group norm has no such
    # kernel, and converts its input.
    if memory_pass.pattern == "group-norm" or not device_rates.is_channels_last:
        clock_rate = device_rates.sm_cycle_rate / device_rates.num_sms
        time = time + memory_pass.serial_elements * rate.serial_cycles / clock_rate
    return maximum(time - memory_time(memory_pass.bytes_accessed, streaming_bandwidth), 0.0)
