"""Launch scripts and configuration files of training libraries, made from plans.

Start with `exporter.py`. It resolves the plan under the target library, and passes an `ExportJob`
(`export_job.py`) to the writer of one format: `megatron.py`, `torchtitan.py`,
`torchtitan_recipe.py`, `deepspeed.py`, `accelerate.py`, `transformers_script.py` or `verl.py`. A
writer records on the job what it cannot express, so that one error lists all such keys.
`lost_keys.py` finds the keys that the file's header must list.

`one_rank.py` wraps these exports in a job that measures one rank on one GPU. The Python programs
that exports fill in are in `templates/`.
"""

from rehearsal.simulator.interop.exporting.exporter import export_plan

__all__ = ["export_plan"]
