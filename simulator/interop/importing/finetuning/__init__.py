"""Import fine-tuning jobs of Hugging Face Trainer, the tools built on it, and torchtune.

Start with `importer.py`. `tool_detection.py` identifies the tool, and `job_settings.py` merges its
settings under common names, which `axolotl.py`, `llama_factory.py`, `swift.py` and `torchtune.py`
translate to. `model.py`, `adapters.py`, `kernels.py`, `sharding.py` and `vision.py` each read one
part of the plan.
"""
