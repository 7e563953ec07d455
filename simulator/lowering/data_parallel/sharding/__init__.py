"""Sharded model states: ZeRO-1, ZeRO-2, ZeRO-3, FSDP and HSDP."""
