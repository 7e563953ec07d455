"""Run the job of `simulate export --one-rank`: one rank of a real library, in a fake world.

Start with `__main__.py` and `launching.py`, which start the exported programs. In each, `rank.py`
runs the training code in the process group of `fake_group.py`, and `step_probe.py` measures its
steps. `result_file.py` defines the result, which `calibrate --from-run` reads.
"""
