"""`--compute timed`: send a plan's messages for real, and sleep in place of its kernels.

Each rank executes its ops of the simulator's workload in program order. 8 to 16 ranks then fit on
two cores, and only the network is measured.

Start with `runner.py`. `rank_programs.py` lists each rank's ops, and `task.py` replays them.
"""
