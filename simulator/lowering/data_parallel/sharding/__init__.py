"""Sharded model states: ZeRO-1, ZeRO-2, ZeRO-3, FSDP and HSDP.

`config` reads the plan's settings. `units` groups a stage's layers into the units that are
all-gathered or reduced together. `segments` places these collectives in a rank's schedule.
`sharded_passes` emits them as ops, and `state_memory` computes their memory.
"""
