"""Combining `OpTiming` objects gives the times of running their kernels one by one."""

from dataclasses import astuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.timing.op_timing import OpTiming, kernel_timing, message_timing

ZERO_TIMING = OpTiming(0.0, 0.0, 0.0, 0.0, 0.0)
times = st.floats(0, 1e3)
items = st.tuples(st.sampled_from([kernel_timing, message_timing]), times, times)
sequences = st.lists(items, min_size=1, max_size=12)
timings = sequences.map(lambda sequence: chain_timings(item_timing(item) for item in sequence))


def item_timing(item):
    make_timing, device_time, host_time = item
    return make_timing(device_time, host_time)


def chain_timings(parts):
    total = ZERO_TIMING
    for timing in parts:
        total = total.followed_by(timing)
    return total


def assert_close(actual, expected):
    # The sums differ only in their order.
    assert astuple(actual) == pytest.approx(astuple(expected), rel=1e-12, abs=1e-12)


def reference_end_times(sequence, device_ready, host_start):
    """Return the device and host end times, simulated kernel by kernel."""
    device, host = device_ready, host_start
    for _, device_time, launch_time in sequence:
        host += launch_time
        device = max(device, host) + device_time
    return device, host


@given(sequences, times, times)
@settings(derandomize=True, deadline=None)
def test_timing_matches_a_kernel_by_kernel_simulation(sequence, device_ready, host_start):
    timing = chain_timings(item_timing(item) for item in sequence)
    device, host = reference_end_times(sequence, device_ready, host_start)
    end = max(device_ready + timing.device_time, host_start + timing.end_if_idle)
    assert end == pytest.approx(device, rel=1e-9)
    assert host_start + timing.host_time == pytest.approx(host, rel=1e-9)


@given(timings, timings, timings)
@settings(derandomize=True, deadline=None)
def test_followed_by_is_associative(a, b, c):
    assert_close(a.followed_by(b).followed_by(c), a.followed_by(b.followed_by(c)))


@given(timings)
@settings(derandomize=True, deadline=None)
def test_prepending_or_appending_a_zero_timing_changes_nothing(timing):
    assert_close(timing.followed_by(ZERO_TIMING), timing)
    assert_close(ZERO_TIMING.followed_by(timing), timing)


@given(timings, st.integers(1, 40))
@settings(derandomize=True, deadline=None)
def test_timing_repeated_n_times_equals_n_concatenated_copies(timing, count):
    assert_close(timing.repeat(count), chain_timings([timing] * count))


@given(timings, st.integers(1, 6), st.integers(1, 6))
@settings(derandomize=True, deadline=None)
def test_consecutive_repeats_add_their_counts_and_nested_repeats_multiply(timing, m, n):
    assert_close(timing.repeat(m).followed_by(timing.repeat(n)), timing.repeat(m + n))
    assert_close(timing.repeat(m).repeat(n), timing.repeat(m * n))


@given(timings)
@settings(derandomize=True, deadline=None)
def test_compute_and_comm_time_sum_to_device_time(timing):
    assert timing.compute_time + timing.comm_time == pytest.approx(timing.device_time, rel=1e-12)
    assert timing.end_if_idle >= max(timing.device_time, timing.host_time) * (1 - 1e-12)
    assert timing.end_if_idle <= (timing.device_time + timing.host_time) * (1 + 1e-12)


@given(items, sequences, times, times)
@settings(derandomize=True, deadline=None)
def test_overlapped_message_and_kernels_end_when_the_slower_stream_does(
    message_item, sequence, device_ready, host_start
):
    # The host launches the message, then the kernels. Each stream waits only for its own work, and
    # later work waits for both.
    overlapped = message_timing(*message_item[1:]).overlapped_with(
        chain_timings(item_timing(item) for item in sequence)
    )
    message_end, host = reference_end_times([message_item], device_ready, host_start)
    compute_end, host = reference_end_times(sequence, device_ready, host)
    end = max(device_ready + overlapped.device_time, host_start + overlapped.end_if_idle)
    assert end == pytest.approx(max(message_end, compute_end), rel=1e-9)
    assert host_start + overlapped.host_time == pytest.approx(host, rel=1e-9)
    assert overlapped.compute_time + overlapped.comm_time == pytest.approx(overlapped.device_time)


def test_idle_device_end_time_is_set_by_the_slower_of_kernels_and_launches():
    # Two 5 s kernels with 1 s launches start at 1 s and end at 11 s. Two 1 s kernels with 5 s
    # launches also end at 11 s, because the second is launched at 10 s.
    slow_device, slow_host = kernel_timing(5.0, 1.0).repeat(2), kernel_timing(1.0, 5.0).repeat(2)
    assert slow_device == OpTiming(10.0, 11.0, 2.0, 10.0, 0.0)
    assert slow_host == OpTiming(2.0, 11.0, 10.0, 2.0, 0.0)
