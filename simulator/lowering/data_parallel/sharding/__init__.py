"""Sharded model states: ZeRO-1, ZeRO-2, ZeRO-3, FSDP and HSDP.

Start with `fsdp_units.py`, which groups layers into units. `collective_schedule.py` decides when
each unit is all-gathered and reduced, and `sharded_passes.py` emits the ops. The buffers of those
collectives are counted in `memory/`.
"""
