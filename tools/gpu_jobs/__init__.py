"""Time real training jobs on one GPU, and score the predictions against them.

    python -m tools.gpu_jobs measure results.jsonl.gz
    python -m tools.gpu_jobs score results.jsonl.gz

`jobs.json` has 125 jobs for a GPU of 141 GB. Each has its plan, and the prediction of release 0.10,
which was made before any job had run. A third of the models is `held_out`, by lot: their results
must not guide a change of the simulator.

`training.py` runs a job without any code of Rehearsal's, and `measuring.py` gives each a fresh
process. They need transformers, accelerate, peft and torchvision. `results/` has the measurements,
with the GPU's time for each operator, shape and kernel. `calibration/gpu_jobs` has them as a score
file.
"""
