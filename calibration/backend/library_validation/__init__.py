"""`simulate validate --library`: run an exported job in its own library, on fake tensors.

Start with `validation.py`, which exports a plan, runs it and compares collectives and memory.
`transformers_job.py` and `torchtitan_job.py` run the job under `recording.py`, within the limits in
`support.py`. `mock_job.py` runs it on the mock GPU instead.
"""
