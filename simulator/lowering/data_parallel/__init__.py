"""Data-parallel synchronization: all-reduce, parameter servers, ZeRO and FSDP."""
