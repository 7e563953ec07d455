"""Run a plan on real torch.distributed processes.

Each rank is a process (`processes.local_world`), forked from a server that has already imported
torch (`processes.fork_server`).
"""
