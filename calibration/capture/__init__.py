"""Trace a PyTorch module's training step without a GPU and without weights.

The module runs on tensors that have no data, with CUDA's kernel choices. Traces at several sizes
show how shapes scale, what can be sharded and when memory peaks. The result is a JSON file that
`rehearsal.models.captured` reads.

Start with `capturing.py`. `tracer.py` takes the traces with `recorder.py`, and `serialization.py`
converts them to JSON.
"""
